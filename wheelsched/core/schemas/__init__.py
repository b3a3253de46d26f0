"""What travels over HTTP, said once: the server answers with it, the client reads it, `/openapi.json` is made of it.

`shapes.py` first: what a request may hold and what an answer holds, as typed models with their bounds. `names.py` has the words they
choose from, `bodies.py` says what JSON is here and puts a fault into words, `problem.py` makes errors into problem details.
"""
