FROM debian:12-slim
RUN apt-get update && apt-get install --yes --no-install-recommends python3-numpy
COPY --from=checkpoint-store /usr/local/bin/checkpoint-store /usr/local/bin/
COPY train.py /app/
