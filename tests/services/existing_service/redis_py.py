"""Takes the lock `order:42` with redis-py, and holds it until its input ends.

Arguments: the topology, the address, and the timeout in seconds or `none`.
"""

import sys

import redis

topology, address, timeout = sys.argv[1:]
host, port = address.split(":")
client = (redis.RedisCluster if topology == "cluster" else redis.Redis)(host=host, port=int(port))
lock = client.lock("order:42", timeout=None if timeout == "none" else int(timeout))
if lock.acquire(blocking=False):
    print("acquired", flush=True)
    sys.stdin.read()
    # This raises an error if the key no longer has this lock's token.
    lock.release()
else:
    print("refused", flush=True)
