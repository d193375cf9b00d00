# Put the fedkd wheel next to this file. Keys and data are mounted, never copied into the image.
FROM python:3.11-slim
WORKDIR /packages
COPY fedkd-*.whl constraints.txt ./
RUN pip install --no-cache-dir --constraint constraints.txt "$(echo fedkd-*.whl)[datasets,encoders]"
WORKDIR /fedkd
ENV HOME=/fedkd/home USER=fedkd
USER 1000:1000
HEALTHCHECK --start-period=60s CMD ["fedkd", "deploy", "status", "."]
CMD ["fedkd", "deploy", "up", "--foreground", "."]
