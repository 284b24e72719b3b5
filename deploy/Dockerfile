# Build it in the repository's root: docker build -f deploy/Dockerfile -t plesio .
# See docs/guides/docker.md.
FROM python:3.14-slim

RUN apt-get update && apt-get install -y --no-install-recommends tini && rm -rf /var/lib/apt/lists/*

# For NVIDIA GPUs: --build-arg TORCH_INDEX=https://pypi.org/simple
ARG TORCH_INDEX=https://download.pytorch.org/whl/cpu
COPY constraints.txt /opt/plesio/
RUN pip install --no-cache-dir --index-url "$TORCH_INDEX" "$(grep '^torch==' /opt/plesio/constraints.txt)"

COPY pyproject.toml README.md LICENSE /opt/plesio/
COPY src /opt/plesio/src
RUN pip install --no-cache-dir -c /opt/plesio/constraints.txt "/opt/plesio[postgres,metrics,http,data]"

COPY deploy/entrypoint.sh /opt/plesio/
RUN useradd --create-home --uid 1000 plesio && install -d -o plesio -g plesio /work /work/runs
USER 1000
WORKDIR /work
ENTRYPOINT ["tini", "--", "sh", "/opt/plesio/entrypoint.sh"]
CMD ["plesio", "--help"]
