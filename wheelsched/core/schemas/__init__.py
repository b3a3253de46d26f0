"""The bodies of HTTP requests and responses, declared once as typed models with their bounds.

The server validates requests and builds responses with these models, and `/openapi.json` is generated from them. Class names, class
docstrings and field descriptions are therefore public.

Read `base.py` first, then the module of a resource, such as `jobs.py` or `queues.py`. `enums.py` lists the allowed string values,
`strict_json.py` decodes bodies and explains what is wrong with them, and `problem.py` converts errors to problem details.
"""
