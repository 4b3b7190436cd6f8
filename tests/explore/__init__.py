"""`make explore`: random commands, edits, clients and faults against a cluster, judged from outside."""
