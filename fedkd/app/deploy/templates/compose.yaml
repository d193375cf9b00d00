{% macro literal(path) %}{{ path | quoted | replace("$", "$$") }}{% endmacro -%}
# Put the fedkd wheel into image/, then: docker compose up -d
# Stop it with `docker compose down`. From the host, `fedkd deploy status` works, but `down` cannot.
# A server needs a host other than localhost. The Hub cache is in home/.cache/huggingface/hub.
# Restart after you replace a mounted file. For a GPU, uncomment two lines below, and add --build.
services:
  fedkd:
    build:
      context: ./image
      # args: { TORCH_INDEX_URL: "https://pypi.org/simple" } # for a GPU: PyTorch's CUDA build
    # gpus: all # for a GPU: needs the NVIDIA Container Toolkit and Compose 2.30
    user: "{{ user }}"
    # The same path as on the host, so that commands can be run on either side.
    working_dir: {{ literal(folder) }}
    environment:
      HOME: {{ literal(folder / "home") }}
      # HTTPS_PROXY: ${HTTPS_PROXY} # from the shell, so that its password is not stored here
      # NO_PROXY: ${NO_PROXY}
      # HF_HOME: /path/to/huggingface # also add it to the volumes
    volumes: # Add any other data, image folder or model that is stored outside this directory.
      - type: bind
        source: .
        target: {{ literal(folder) }}
{%- for data_path in data_paths %}
      - type: bind
        source: {{ literal(data_path) }}
        target: {{ literal(data_path) }}
        read_only: true
{%- endfor %}
{%- if port %}
    ports: ["{{ port }}:{{ port }}"]
{%- endif %}
    init: true
    restart: unless-stopped
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    logging: { driver: local } # rotates by default
