# From the root of the checkout: docker build -f deploy/Dockerfile -t epaxos .

FROM python:3.15-bookworm AS build
WORKDIR /src
COPY pyproject.toml setup.py README.md LICENSE ./
COPY bench bench
COPY topology topology
COPY ext ext
COPY epaxos epaxos
COPY tests/support/compiled.py tests/support/
# The last step fails unless every extension was compiled.
RUN python -m venv /opt/epaxos \
    && /opt/epaxos/bin/pip install --no-cache-dir . \
    && /opt/epaxos/bin/python -P tests/support/compiled.py

FROM python:3.15-slim-bookworm
# For `epaxos topology`, which emulates regions.
RUN apt-get update && apt-get install -y --no-install-recommends iproute2 && rm -rf /var/lib/apt/lists/*
COPY --from=build /opt/epaxos /opt/epaxos
RUN install -d -o 10001 -g 10001 /var/lib/epaxos
ENV PATH=/opt/epaxos/bin:$PATH
# With a read-only root, only the volume can take temporary files.
ENV TMPDIR=/var/lib/epaxos
# Every command finds cluster.toml here.
WORKDIR /etc/epaxos
USER 10001:10001
VOLUME /var/lib/epaxos
EXPOSE 6379 7400 9400
# The kernel drops a signal for process 1 that has no handler yet, unless it is blocked. `epaxos` unblocks it.
ENTRYPOINT ["env", "--block-signal=TERM", "epaxos"]
CMD ["--help"]
