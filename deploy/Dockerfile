# A single image for all roles. The container's command selects the role. The container runs as an
# unprivileged user and writes only to /state. To build the image:
#   docker build -f deploy/Dockerfile -t decentra .
#   with CUDA:  docker build -f deploy/Dockerfile -t decentra:cuda --build-arg PIP_ARGS= \
#                   --build-arg PACKAGES="gcc libc6-dev" .

FROM python:3.15-slim AS build
ARG PIP_ARGS="--extra-index-url https://download.pytorch.org/whl/cpu"
WORKDIR /src
RUN python -m venv /opt/decentra
COPY pyproject.toml README.md LICENSE deploy/requirements.lock ./
COPY decentra decentra
RUN /opt/decentra/bin/pip install --no-cache-dir --disable-pip-version-check ${PIP_ARGS} \
    --constraint requirements.lock .

FROM python:3.15-slim
ARG PACKAGES=""
RUN if [ -n "$PACKAGES" ]; then \
        apt-get update && apt-get install -y --no-install-recommends $PACKAGES \
        && rm -rf /var/lib/apt/lists/*; \
    fi
COPY --from=build /opt/decentra /opt/decentra
RUN useradd --uid 10001 --create-home --shell /usr/sbin/nologin decentra \
    && install -d -o decentra -g decentra -m 0700 /state
ENV PATH=/opt/decentra/bin:$PATH \
    HOME=/state \
    XDG_STATE_HOME=/state \
    PYTHONUNBUFFERED=1
USER 10001:10001
WORKDIR /state
VOLUME ["/state"]
EXPOSE 7410 7411 7412
STOPSIGNAL SIGTERM
# Checks that the host's averaging service accepts connections. Other roles must override this
# health check, as compose.yaml does.
HEALTHCHECK --interval=30s --timeout=5s --start-period=60s --retries=3 \
    CMD ["python", "-c", "import socket; socket.create_connection(('127.0.0.1', 7411), 3).close()"]
ENTRYPOINT ["decentra"]
CMD ["--help"]
