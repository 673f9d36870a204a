"""The messages of Mencius. A *run* is `count` consecutive indices of one owner, from `first` on. A batch is alone."""

from epaxos.protocols.kit import NUMBER, PAYLOAD, Message, Payload, message, wire


@message(160)
class Prepare(Message):
    """A revoker to all: take no lower ballot for this run, and report your votes."""

    ballot: int = wire(NUMBER)
    first: int = wire(NUMBER)
    count: int = wire(NUMBER)


@message(161)
class Promise(Message):
    """One part of the answer to Prepare: in this run the sender has voted for `payload` at `voted`, or for nothing."""

    ballot: int = wire(NUMBER)
    first: int = wire(NUMBER)
    count: int = wire(NUMBER)
    voted: int = wire(NUMBER)
    payload: Payload | None = wire(PAYLOAD)


@message(162)
class Accept(Message):
    """A proposer to all: vote for `payload`. At ballot 0 it is an owner's *suggestion*."""

    ballot: int = wire(NUMBER)
    first: int = wire(NUMBER)
    count: int = wire(NUMBER)
    payload: Payload = wire(PAYLOAD)


@message(163)
class Accepted(Message):
    """The answer to Accept: the sender's disk has these votes."""

    ballot: int = wire(NUMBER)
    first: int = wire(NUMBER)
    count: int = wire(NUMBER)


@message(164)
class Refused(Message):
    """The answer to a ballot that is too low: the sender has promised `ballot`, for the owner of `upto`."""

    ballot: int = wire(NUMBER)
    upto: int = wire(NUMBER)


@message(165)
class Chosen(Message):
    """To any replica: `payload` is chosen for this run. None stands for the owner's batch, which voters have."""

    first: int = wire(NUMBER)
    count: int = wire(NUMBER)
    payload: Payload | None = wire(PAYLOAD)


@message(166)
class Ping(Message):
    """To any replica: answer with a Pong. Unless `wanted` is 0, first send a page of the decisions from there on."""

    number: int = wire(NUMBER)
    wanted: int = wire(NUMBER)


@message(167)
class Pong(Message):
    """The answer to Ping: the sender's log is decided up to `decided`, and it knows of no batch above `known`."""

    number: int = wire(NUMBER)
    decided: int = wire(NUMBER)
    known: int = wire(NUMBER)
