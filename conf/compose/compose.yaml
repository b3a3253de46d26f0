# One node and one worker. It needs the image and the file admin-token; see docs/operate/kubernetes.md#docker-compose.
name: wheelsched

x-common: &common
  image: ${WHEELSCHED_IMAGE:-wheelsched}
  pull_policy: never # no image is published, so build it with `make image`
  restart: unless-stopped
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  stop_grace_period: 60s
  secrets: [admin-token]

services:
  node:
    <<: *common
    environment:
      WHEELSCHED_HTTP__BEHIND_PROXY: "true" # allows plain HTTP, so publish the port only on loopback
      WHEELSCHED_TOKEN_FILE: /run/secrets/admin-token # for `docker compose exec`
    ports: ["127.0.0.1:8080:8080"]
    volumes: ["data:/var/lib/wheelsched"]
    healthcheck:
      # With last_resort, the worker also starts if the node needs it to drain a nearly full disk.
      test: [CMD, python, -c, "from urllib.request import urlopen; urlopen('http://127.0.0.1:8080/readyz?last_resort=true')"]
      interval: 15s
      timeout: 10s
      start_period: 10m

  worker:
    <<: *common
    command: [worker, "tasks:app"]
    init: true # as process 1, the worker would miss a SIGTERM that arrives while Python is starting
    working_dir: /app
    volumes: ["./tasks.py:/app/tasks.py:ro"]
    environment:
      WHEELSCHED_URL: http://node:8080
      WHEELSCHED_TOKEN_FILE: /run/secrets/admin-token
    depends_on:
      node: {condition: service_healthy}

volumes:
  data:

secrets:
  admin-token: {file: ./admin-token}
