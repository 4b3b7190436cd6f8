"""`covey doctor`, readiness, and the reports for a support bundle."""
