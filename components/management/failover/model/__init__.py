"""Values, messages and rules that the component, the guard and the workers share."""
