"""The node in virtual time: everything that `open_replica` uses, in memory, under trio's `MockClock`.

`network` replaces TCP, `disk` replaces a data directory, and `cluster` runs replicas on both. None of them uses a
thread or a file, so a clock that jumps when no task can run gives exact times:

    async def main() -> None:
        async with open_cluster(config, Ledger) as cluster:
            cluster.network.delay("CA", "VA", us=30_000)
            cluster.disks["IR"].sync_us = 1_000
            await cluster.start()
            await cluster.replicas["CA"].propose(b"command")

    trio.run(main, clock=MockClock(autojump_threshold=0))
"""
