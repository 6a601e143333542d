# A simulated testbed: each board is a container that runs sshd, and the controller connects to it as to a real board.
# Needs Docker with Compose.
#
#   docker compose -f scripts/docker/compose.yml up --build --detach
#   docker compose -f scripts/docker/compose.yml exec controller \
#       harness run --placement ssh --inventory /docker/boards.ini --ssh-config /docker/ssh_config --out /results
#   docker compose -f scripts/docker/compose.yml down --volumes
#
# scripts/check-compose checks this file.
x-board: &board
  image: harness
  volumes: ["keys:/keys:ro"]
  depends_on:
    keys: {condition: service_completed_successfully}
  # Needed to capture packets and to disable offloads.
  cap_add: [NET_ADMIN, NET_RAW]

services:
  # Generates the controller's key and the boards' shared host key, once.
  keys:
    image: harness
    build: {context: ../.., dockerfile: scripts/docker/Dockerfile}
    volumes: ["keys:/keys"]
    network_mode: none
    command:
      - sh
      - -euc
      - |
        [ -e /keys/known_hosts ] && exit
        ssh-keygen -q -t ed25519 -N '' -f /keys/id
        ssh-keygen -q -t ed25519 -N '' -f /keys/host
        echo "10.77.0.* $$(cut -d ' ' -f 1,2 /keys/host.pub)" > /keys/known_hosts

  controller:
    image: harness
    command: [sleep, infinity]
    init: true
    # The binary has these file capabilities, and the kernel refuses to run it without them.
    cap_add: [NET_ADMIN, NET_RAW]
    volumes:
      - keys:/keys:ro
      - .:/docker:ro
      - ../../results/docker:/results
    depends_on:
      keys: {condition: service_completed_successfully}
    networks:
      testbed: {ipv4_address: 10.77.0.2}

  board1:
    <<: *board
    networks:
      testbed: {ipv4_address: 10.77.0.11}

  board2:
    <<: *board
    networks:
      testbed: {ipv4_address: 10.77.0.12}

  board3:
    <<: *board
    networks:
      testbed: {ipv4_address: 10.77.0.13}

  board4:
    <<: *board
    networks:
      testbed: {ipv4_address: 10.77.0.14}

  board5:
    <<: *board
    networks:
      testbed: {ipv4_address: 10.77.0.15}

  board6:
    <<: *board
    networks:
      testbed: {ipv4_address: 10.77.0.16}

  board7:
    <<: *board
    networks:
      testbed: {ipv4_address: 10.77.0.17}

  board8:
    <<: *board
    networks:
      testbed: {ipv4_address: 10.77.0.18}

  board9:
    <<: *board
    networks:
      testbed: {ipv4_address: 10.77.0.19}

  board10:
    <<: *board
    networks:
      testbed: {ipv4_address: 10.77.0.20}

networks:
  testbed:
    ipam:
      config: [{subnet: 10.77.0.0/24}]

volumes:
  keys:
