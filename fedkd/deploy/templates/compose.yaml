# Put the fedkd wheel and locked.txt into image/, then: docker compose up -d
services:
  {{ unit }}:
    build:
      context: ./image
      dockerfile_inline: |
        FROM python:3.11-slim
        COPY . /packages/
        RUN cd /packages && pip install --no-cache-dir --require-hashes -r locked.txt
    user: "${UID:-1000}:${GID:-1000}"
    working_dir: /fedkd
    volumes:
      - .:/fedkd
    environment:
      HOME: /fedkd/state
      TINI_KILL_PROCESS_GROUP: "1"
    init: true
    # Wait before restarting, since the server rejects a node that it still considers online.
    command: ["bash", "-c", "while true; do bash {{ script }} || true; sleep 75; done"]
{%- if published %}
    ports:
      - "{{ published }}:{{ published }}"
{%- endif %}
    restart: unless-stopped
