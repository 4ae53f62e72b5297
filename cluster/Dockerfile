# Build the image: docker build -f cluster/Dockerfile -t raftreg .
# "docker run -p 8500:8500 raftreg" starts a development node; "docker run raftreg agent" starts a cluster member.
ARG BASE=python:3.11-slim

FROM ${BASE} AS build
COPY . /src
# A separate virtual environment, so that packages installed by derived images cannot break raftreg.
RUN python -m venv --without-pip /opt/raftreg \
    && pip --python /opt/raftreg/bin/python install --no-cache-dir '/src[kubernetes,nacos,xds]'
# xds-protos requires grpcio for its stubs. raftreg uses only its messages, and serves them with grpclib.
RUN pip --python /opt/raftreg/bin/python uninstall --yes grpcio

FROM ${BASE}
COPY --from=build /opt/raftreg /opt/raftreg
COPY cluster/healthy.sh /opt/raftreg/bin/
RUN ln -s /opt/raftreg/bin/raftreg /usr/local/bin/ \
    && install -d -o 10001 -g 10001 -m 700 /etc/raftreg /var/lib/raftreg
ENV RAFTREG_HTTP=0.0.0.0:8500 \
    RAFTREG_RAFT=0.0.0.0:8300 \
    RAFTREG_DNS=0.0.0.0:8600 \
    RAFTREG_DATA_DIR=/var/lib/raftreg
USER 10001:10001
VOLUME /var/lib/raftreg
EXPOSE 8500 8300 8600 8600/udp
HEALTHCHECK --interval=5s --timeout=4s CMD ["/opt/raftreg/bin/healthy.sh"]
ENTRYPOINT ["raftreg"]
CMD ["dev"]
