# Put the fedkd wheel next to this file. Keys and data are mounted, never copied into the image.
FROM python:3.14-slim
WORKDIR /packages
COPY fedkd-*.whl constraints.txt ./
# PyPI's build of PyTorch is about 3 GB larger, and only helps with a GPU: see compose.yaml.
ARG TORCH_INDEX_URL=https://download.pytorch.org/whl/cpu
# The pinned versions of PyTorch's dependencies may be missing from that index, so they come next.
RUN pip install --no-cache-dir --constraint constraints.txt --no-deps --index-url "$TORCH_INDEX_URL" torch
RUN pip install --no-cache-dir --constraint constraints.txt "$(echo fedkd-*.whl)[datasets,encoders]"
WORKDIR /fedkd
ENV HOME=/fedkd/home USER=fedkd
USER 1000:1000
HEALTHCHECK --start-period=60s CMD ["fedkd", "deploy", "status", "."]
CMD ["fedkd", "deploy", "up", "--foreground", "."]
