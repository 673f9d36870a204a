"""The table of the commands of the Redis front end. All other modules take names of commands from it.

Replicated commands are declared beside their functions or encoders. The rows here are those that the server handles.
"""

from operator import attrgetter
from typing import Final

from epaxos.kv.commands import (
    claims,
    expiry,
    groups,
    hashes,
    keys,
    lists,
    publishing,
    random_members,
    scans,
    sets,
    stream_info,
    streams,
    strings,
    unions,
    zpops,
    zranges,
    zsets,
    zunions,
)
from epaxos.kv.commands.registry import ALL, NONE, SPECS, Shape, Spec, Subcommand
from epaxos.kv.parse import encode, encode_blocking, encode_lists, encode_streams, numkeys
from epaxos.node.ports import admin

__all__ = ["TABLE", "Shape", "Spec"]

_STEERS: Final = ("noscript", "loading", "stale", "fast", "allow_busy")
_EXECUTES: Final = ("noscript", "loading", "stale", "skip_slowlog")
_FAST: Final = ("fast",)
_ANSWERS_FAST: Final = ("loading", "stale", "fast")
_GREETS: Final = ("noscript", "loading", "stale", "fast", "no_auth", "allow_busy")
_ANSWERS: Final = ("loading", "stale")
_WAITS: Final = ("noscript",)
_HEARS: Final = ("pubsub", "noscript", "loading", "stale")
_RUNS: Final = ("noscript", "stale", "skip_monitor", "no_mandatory_keys", "movablekeys")
_RUNS_READS: Final = ("readonly", "noscript", "stale", "skip_monitor", "no_mandatory_keys", "movablekeys")

_GENERIC: Final = "generic"
_TRANSACTIONS: Final = "transactions"
_PUBSUB: Final = "pubsub"
_SCRIPTING: Final = "scripting"
_CONNECTION: Final = "connection"
_CLUSTER: Final = "cluster"
_SERVER: Final = "server"

_WATCHED: Final = "writes the watched keys"
_SCRIPT_WRITES: Final = "writes its keys, or everything if the script may touch others"
_SCRIPT_READS: Final = "reads its keys; writes everything if the script may touch others"

# fmt: off
_SPECS: Final = (
    # Transactions
    Spec("multi", 1, _STEERS, NONE, _TRANSACTIONS, "1.2.0", "Queue the commands that follow"),
    Spec("exec", 1, _EXECUTES, NONE, _TRANSACTIONS, "1.2.0", "Run the queued commands, if no watched key has changed",
         touches="what its commands touch, and writes all of it if one of them writes"),
    Spec("discard", 1, _STEERS, NONE, _TRANSACTIONS, "2.0.0", "Discard the queued commands",
         touches=_WATCHED),
    Spec("watch", -2, _STEERS, ALL, _TRANSACTIONS, "2.2.0", "Let EXEC do nothing if one of these keys changes",
         touches="writes its keys"),
    Spec("unwatch", 1, _STEERS, NONE, _TRANSACTIONS, "2.2.0", "Stop watching all keys",
         touches=_WATCHED),
    # Publish and subscribe
    Spec("subscribe", -2, _HEARS, NONE, _PUBSUB, "2.0.0", "Get the messages of channels",
         touches="reads its channels"),
    Spec("unsubscribe", -1, _HEARS, NONE, _PUBSUB, "2.0.0", "Get no more messages of these channels, or of any"),
    Spec("psubscribe", -2, _HEARS, NONE, _PUBSUB, "2.0.0", "Get the messages of all channels that match a pattern",
         touches="reads everything"),
    Spec("punsubscribe", -1, _HEARS, NONE, _PUBSUB, "2.0.0", "Get no more messages for these patterns, or for any"),
    Spec("ssubscribe", -2, _HEARS, ALL, _PUBSUB, "7.0.0", "SUBSCRIBE for the channels of SPUBLISH",
         touches="reads its channels"),
    Spec("sunsubscribe", -1, _HEARS, ALL, _PUBSUB, "7.0.0", "UNSUBSCRIBE for the channels of SPUBLISH"),
    Spec("pubsub", -2, (), NONE, _PUBSUB, "2.8.0", "The subscriptions at this replica and its peers",
         subcommands=(
             Subcommand("channels", -2, "The channels with subscribers. A pattern may choose some."),
             Subcommand("numpat", 2, "The number of different patterns with subscribers."),
             Subcommand("numsub", -2, "The number of subscribers of each given channel."),
             Subcommand("shardchannels", -2, "CHANNELS for those of SPUBLISH."),
             Subcommand("shardnumsub", -2, "NUMSUB for those of SPUBLISH."),
         )),
    # Scripts
    Spec("eval", -3, _RUNS, NONE, _SCRIPTING, "2.6.0", "Run a script in Lua",
         touches=_SCRIPT_WRITES),
    Spec("evalsha", -3, _RUNS, NONE, _SCRIPTING, "2.6.0", "Run a script that this replica knows by its SHA1",
         touches=_SCRIPT_WRITES),
    Spec("eval_ro", -3, _RUNS_READS, NONE, _SCRIPTING, "7.0.0", "Run a script that changes nothing",
         touches=_SCRIPT_READS),
    Spec("evalsha_ro", -3, _RUNS_READS, NONE, _SCRIPTING, "7.0.0", "Run a known script that changes nothing",
         touches=_SCRIPT_READS),
    Spec("script", -2, (), NONE, _SCRIPTING, "2.6.0", "LOAD, EXISTS, FLUSH, KILL",
         subcommands=(
             Subcommand("exists", -3, "Which of these SHA1s belong to scripts that this replica knows."),
             Subcommand("flush", -2, "Forget all scripts."),
             Subcommand("kill", 2, "An error: no script runs for long."),
             Subcommand("load", 3, "Store a script, and return its SHA1."),
         ), touches="the loaded scripts"),
    # The connection and the server
    Spec("ping", -1, _FAST, NONE, _CONNECTION, "1.0.0", "Ping this replica"),
    Spec("echo", 2, _ANSWERS_FAST, NONE, _CONNECTION, "1.0.0", "Repeat the given string"),
    Spec("auth", -2, _GREETS, NONE, _CONNECTION, "1.0.0", "Send the password"),
    Spec("hello", -1, _GREETS, NONE, _CONNECTION, "6.0.0", "Choose RESP2 or RESP3 (AUTH, SETNAME)"),
    Spec("select", 2, _ANSWERS_FAST, NONE, _CONNECTION, "1.0.0", "Select the database: 0 is the only one"),
    Spec("readonly", 1, _ANSWERS_FAST, NONE, _CLUSTER, "3.0.0",
         "Let this replica answer further reads at once, from a state that may be old"),
    Spec("readwrite", 1, _ANSWERS_FAST, NONE, _CLUSTER, "3.0.0", "Let further reads see all that was written before"),
    Spec("reset", 1, _GREETS, NONE, _CONNECTION, "6.2.0", "Reset the connection to its first state",
         touches=_WATCHED),
    Spec("quit", -1, _GREETS, NONE, _CONNECTION, "1.0.0", "Close the connection",
         touches=_WATCHED),
    Spec("client", -2, (), NONE, _CONNECTION, "2.4.0", "About this connection",
         subcommands=(
             Subcommand("getname", 2, "The name of this connection."),
             Subcommand("id", 2, "The number of this connection."),
             Subcommand("info", 2, "The properties of this connection."),
             Subcommand("kill", -3, "Close connections of this replica: by ID, ADDR, LADDR, TYPE or USER (SKIPME)."),
             Subcommand("list", -2, "The connections of this replica: all, or by TYPE or ID."),
             Subcommand("no-evict", 3, "ON or OFF, without effect: any connection may be evicted."),
             Subcommand("setinfo", 4, "Set LIB-NAME or LIB-VER, the client's library."),
             Subcommand("setname", 3, "Give this connection a name."),
             Subcommand("unblock", -3, "End the waiting of a connection of this replica: its number (TIMEOUT, ERROR)."),
         )),
    Spec("command", -1, _ANSWERS, NONE, _SERVER, "2.8.13", "The commands of this server",
         subcommands=(
             Subcommand("count", 2, "The number of commands."),
             Subcommand("docs", -2, "Summaries of these commands, or of all."),
             Subcommand("getkeys", -4, "The keys of a command with its arguments."),
             Subcommand("info", -2, "Arity, flags and keys of these commands, or of all."),
             Subcommand("list", 2, "The names of all commands."),
         )),
    Spec("config", -2, (), NONE, _SERVER, "2.0.0", "Settings that Redis clients read",
         subcommands=(
             Subcommand("get", -3, "Settings in the terms of Redis. For all limits see `epaxos config explain`."),
             Subcommand("resetstat", 2, "Reset the counters."),
             Subcommand("set", -4, "OK for notify-keyspace-events, which are always published. An error otherwise."),
         )),
    Spec("info", -1, _ANSWERS, NONE, _SERVER, "1.0.0", "Metrics of this replica, for people and dashboards"),
    Spec("role", 1, ("noscript", *_ANSWERS_FAST), NONE, _SERVER, "2.8.12",
         "master at a voter that is ready, otherwise slave"),
    Spec("sentinel", -2, (), NONE, _SERVER, "2.8.4", "The replica that the clients of a site should use",
         subcommands=(
             Subcommand("get-master-addr-by-name", 3, "The address of that replica for one site."),
             Subcommand("master", 3, "That replica for one site."),
             Subcommand("masters", 2, "That replica for each site."),
             Subcommand("replicas", 3, "An empty list: clients read where they write."),
             Subcommand("sentinels", 3, "The other voters that answer SENTINEL."),
             Subcommand("slaves", 3, "The older name of REPLICAS."),
         )),
    Spec("time", 1, _ANSWERS_FAST, NONE, _SERVER, "2.6.0", "The clock of this replica"),
    Spec("wait", 3, _WAITS, NONE, _GENERIC, "3.0.0", "Count the other replicas that hold every acknowledged write"),
    Spec("latency", -2, (), NONE, _SERVER, "2.8.13", "The replies of Redis with its latency monitor off",
         subcommands=(
             Subcommand("history", 3, "An empty list. See INFO and the metrics instead."),
             Subcommand("latest", 2, "An empty list, likewise."),
             Subcommand("reset", -2, "The number of removed events: 0."),
         )),
    Spec("slowlog", -2, (), NONE, _SERVER, "2.2.12", "The commands that ran for 10 ms or more at this replica",
         subcommands=(
             Subcommand("get", -2, "The latest ones: 10, or a given number, or all with -1."),
             Subcommand("len", 2, "Their number."),
             Subcommand("reset", 2, "Forget them."),
         )),
    Spec("memory", -2, (), NONE, _SERVER, "4.0.0", "The memory of a key at this replica",
         subcommands=(Subcommand("usage", -3, "An estimate of the bytes of a key and its value (SAMPLES)."),)),
    Spec("epaxos", -2, _ANSWERS_FAST, NONE, _SERVER, "0.1.0",
         "STATUS, METRICS, MEMBERS, CHANGE, RESETSTATS, FINISHUPGRADE, SCRUB, SESSION, CALL, STALE, UNORDERED",
         subcommands=(
             Subcommand("call", -6, "Apply a command exactly once: handle, number, floor, command."),
             Subcommand("resetstats", 2, "Reset the counters."),
             Subcommand("session", -3, "OPEN [FIFO] returns the handle of a new session. CLOSE ends it."),
             Subcommand("stale", -3, "Read here at once. Returns the age of the state in ms, and the reply."),
             Subcommand("unordered", 2, "Let this connection's commands in flight take effect in any order."),
             *(Subcommand(each.name, each.arity, each.summary) for each in admin.COMMANDS.values()),
         ), touches="nothing; `CALL` what its command touches, `SESSION OPEN` its session, `SESSION CLOSE` everything"),
)
# fmt: on

_DECLARING: Final = (
    *(
        claims,
        expiry,
        groups,
        hashes,
        keys,
        lists,
        publishing,
        random_members,
        scans,
        sets,
        stream_info,
        streams,
        strings,
    ),
    *(unions, zpops, zranges, zsets, zunions, encode, encode_blocking, encode_lists, encode_streams, numkeys),
)
"""Importing these modules declares the replicated commands. Each is named, since a lazy import runs only at its use."""

TABLE: Final = {spec.name.encode(): spec for spec in (*sorted(SPECS.values(), key=attrgetter("op", "name")), *_SPECS)}
"""name in lower case -> command."""
