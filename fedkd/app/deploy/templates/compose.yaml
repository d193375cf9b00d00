# Put the fedkd wheel into image/, then: docker compose up -d
services:
  fedkd:
    build: ./image
    user: "{{ user }}"
    # The same path as on the host, so that commands can be run on either side.
    working_dir: {{ folder | string | tojson }}
    environment:
      HOME: {{ (folder / "home") | string | tojson }}
    volumes: # Add any data or model that is stored outside this directory.
      - {{ (".:" ~ folder) | tojson }}
{%- if port %}
    ports: ["{{ port }}:{{ port }}"]
{%- endif %}
    init: true
    restart: unless-stopped
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    logging: { driver: local } # rotates by default
