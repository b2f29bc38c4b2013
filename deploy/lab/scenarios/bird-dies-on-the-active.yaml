scenario: bird-dies-on-the-active
teaches: The owner's BIRD is killed, then the next owner's is frozen; forwarding continues, so both moves lose no packet.
steps:
  - fault: bird-kill
    on: active
  - settled: standby
  - heal: bird-kill
    on: active
  - settled: standby
    with_standby: true
  - fault: bird-freeze
    on: standby
  - settled: active
  - heal: bird-freeze
    on: standby
  - settled: active
    with_standby: true
expect:
  owner: active
  moves: 2
  lost_max: 0
