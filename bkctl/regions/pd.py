"""Region maps as PD prints them: `pd-ctl region` and `/pd/api/v1/regions`.

    {"count": n, "regions": [region…]}       or a bare list, or regions one after the other
    region   id · start_key · end_key (hex of the encoded key) · epoch · peers · leader ·
             approximate_size (MiB) · approximate_keys
    epoch    conf_ver · version
    peer     id · store_id · role_name or role (number) · is_witness

What people save with it is passed over: lines above and below, as a prompt, a log or `curl -i`
leave them. `tikv-ctl raft region` has the same in other words. id, both keys and epoch must be
there. PD prints a leader without ids where it knows none. A map is read region by region: a million
of them are some 500 MB of text, which is never in memory.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Annotated, Literal

import msgspec

from bkctl.errors import RegionMapError
from bkctl.process.files.small import read_pieces
from bkctl.regions.collector import collector_paused
from bkctl.regions.json_stream import JsonStream
from bkctl.regions.region import ROLES, Peer, Peers, Region, RegionEpoch

# Some 500 bytes a region, three times that where it is indented.
_MAX_BYTES = 1 << 32
_ADVICE = "fetch the map again from PD (pd-ctl region)"
_NUMBERS = {"id", "store_id", "conf_ver", "version", "approximate_size", "approximate_keys"}
_DIGITS = re.compile("[0-9]{1,19}")
# What stands before it on its line, a prompt say; a log's lines begin with a bracket, too.
_BEGINNING = re.compile(r"[ \t\ufeff»>]*(?=\{|\[[ \t]*(?:\{|\]|\r?\n|$))")
# Up to the last end of a region that another one follows: no other object has keys of its own.
_REGIONS = re.compile(r'(.*\})\s*,(?=\s*\{[^{}]*"(?:start|end)_key")', re.DOTALL)


def load(path: Path) -> list[Region]:
    """Read a file of PD's JSON; RegionMapError if it cannot be read or is malformed."""
    try:
        return _read(read_pieces(path, _MAX_BYTES, waits=True), str(path))
    except (OSError, ValueError) as e:
        reason = e.strerror if isinstance(e, OSError) and e.strerror else str(e)
        raise RegionMapError(
            f"cannot read region map {path}: {reason}; --region-map takes a file, pd, store or none"
        ) from None


def parse(text: bytes | str, source: str) -> list[Region]:
    """The regions in PD's JSON, in its order and with its duplicates; `source` is for messages.

    Raises RegionMapError naming the source, the region (its id, or its index from 0 where it has
    none) and the field.
    """
    return _read([text.encode("utf-8", "surrogatepass") if isinstance(text, str) else text], source)


def _read(pieces: Iterable[bytes], source: str) -> list[Region]:
    with collector_paused():
        stream = JsonStream(pieces, source, _ADVICE)
        stream.skip_to(_BEGINNING)
        regions = _regions(stream, source)
        stream.end(_BEGINNING)
    return regions


def _regions(stream: JsonStream, source: str) -> list[Region]:
    if stream.peek() != "{":
        return _region_list(stream, source)
    regions = None
    others: dict[str, object] = {}
    for name in stream.members():
        # Of members with one name the last counts, as everywhere in JSON.
        if name == "regions":
            regions = _region_list(stream, source)
        else:
            others[name] = stream.value()
    if regions is not None:
        return regions
    reader = RegionReader(source)
    if isinstance(infos := others.get("region_infos"), dict):
        return [reader.one(_told_by_tikv(info), n) for n, info in enumerate(infos.values())]
    if "start_key" not in others:
        raise RegionMapError(f'{source}: no "regions" in it; {_ADVICE}')
    regions = [reader.one(others, 0)]
    while stream.peek() == "{":  # as `jq -c '.regions[]'` prints them
        regions.append(reader.one(stream.value(), len(regions)))
    return regions


def _with_numbers(value: object) -> object:
    """A document with ids and counts as numbers, where some tool made texts of them."""
    if isinstance(value, list):
        return [_with_numbers(each) for each in value]
    if not isinstance(value, dict):
        return value
    return {
        name: int(each)
        if name in _NUMBERS and isinstance(each, str) and _DIGITS.fullmatch(each)
        else _with_numbers(each)
        for name, each in value.items()
    }


def _told_by_tikv(info: object) -> object:
    """What tikv-ctl says of a region, as PD would."""
    try:
        region = info["region_local_state"]["region"]  # type: ignore[index]
        return {**region, "epoch": region["region_epoch"]}
    except (KeyError, TypeError):
        return info


def _region_list(stream: JsonStream, source: str) -> list[Region]:
    if stream.peek() != "[":
        raise RegionMapError(f"{source}: regions: {_shown(stream.value())} is no list; {_ADVICE}")
    reader = RegionReader(source)
    return stream.elements(_REGIONS, reader.many, reader.one)


def dump(regions: Iterable[Region]) -> str:
    """PD's JSON of regions, one a line, keys as upper-case hex; `parse` gives the same regions."""
    lines = [json.dumps(_as_json(region), separators=(",", ":")) for region in regions]
    return f'{{"count":{len(lines)},"regions":[\n' + ",\n".join(lines) + "\n]}\n"


def _as_json(region: Region) -> dict[str, object]:
    document: dict[str, object] = {
        "id": region.id,
        "start_key": region.start_key.hex().upper(),
        "end_key": region.end_key.hex().upper(),
        "epoch": {"conf_ver": region.epoch.conf_ver, "version": region.epoch.version},
        "peers": [_peer_as_json(peer) for peer in region.peers],
    }
    if region.leader is not None:
        document["leader"] = _peer_as_json(region.leader)
    if region.approximate_size is not None:
        document["approximate_size"] = region.approximate_size
    if region.approximate_keys is not None:
        document["approximate_keys"] = region.approximate_keys
    return document


def _peer_as_json(peer: Peer) -> dict[str, object]:
    document: dict[str, object] = {
        "id": peer.id,
        "store_id": peer.store_id,
        "role": ROLES.index(peer.role),
        "role_name": peer.role,
    }
    if peer.is_witness:
        document["is_witness"] = True
    return document


# PD has ids from 1 on, and no number that 63 bits do not hold.
_Id = Annotated[int, msgspec.Meta(ge=1, le=(1 << 63) - 1)]
_Count = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
_Role = Literal[0, 1, 2, 3, "Voter", "Learner", "IncomingVoter", "DemotingVoter"]
_FLAGS: dict[int | str | None, int] = {role: number for number, role in enumerate(ROLES)}
_FLAGS |= {number: number for number in range(len(ROLES))}


class _Peer(msgspec.Struct, gc=False):
    id: _Id
    store_id: _Id
    role_name: _Role | None = None
    role: _Role | None = None
    is_witness: bool | None = None
    is_learner: bool | None = None

    def flags(self) -> int:
        """The role and whether it is a witness, as `Peers.ENTRY` has them."""
        role = self.role if self.role_name is None else self.role_name
        # PD before roles: a flag on learners only.
        flags = bool(self.is_learner) if role is None else _FLAGS[role]
        return flags | Peers.WITNESS if self.is_witness else flags


class _Leader(_Peer, gc=False):
    id: _Count = 0
    store_id: _Count = 0


class _Epoch(msgspec.Struct, gc=False):
    conf_ver: _Count
    version: _Count


class _Entry(msgspec.Struct, gc=False):
    id: _Id
    start_key: str
    end_key: str
    epoch: _Epoch
    peers: list[_Peer] | None = None
    leader: _Leader | None = None
    approximate_size: _Count | None = None
    approximate_keys: _Count | None = None


class RegionReader:
    """Makes regions of their JSON; `source` is for messages.

    msgspec makes values of it and checks their types in a third of the time that Python takes for
    the JSON alone. What regions have in common is made once: epochs, and keys where one ends and
    the next begins.
    """

    def __init__(self, source: str) -> None:
        self._source = source
        self._decode = msgspec.json.Decoder(list[_Entry]).decode
        self._epochs: dict[tuple[int, int], RegionEpoch] = {}
        self._last_key = b""

    def many(self, text: str) -> list[Region] | None:
        """The regions of a JSON list; None if that is none, or `one` has to say what is wrong."""
        try:
            return list(self._regions(self._decode(text)))
        except (msgspec.MsgspecError, ValueError, RecursionError):
            return None

    def one(self, value: object, index: int) -> Region:
        """The region of a JSON value, the `index`-th of its list; RegionMapError."""
        try:
            return next(self._regions([msgspec.convert(_with_numbers(value), _Entry)]))
        except msgspec.ValidationError as e:
            problem = _explained(str(e), value)
        except ValueError as e:
            problem = str(e)
        region_id = value.get("id") if isinstance(value, dict) else None
        is_known = isinstance(region_id, int) and not problem.startswith("id:")
        where = f"region {_shown(region_id)}" if is_known else f"region at index {index}"
        raise RegionMapError(f"{self._source}: {where}: {problem}; {_ADVICE}")

    def _regions(self, entries: list[_Entry]) -> Iterator[Region]:
        """Raises ValueError that names the field."""
        pack, key, epoch_of = Peers.ENTRY.pack, self._key, self._epoch
        for entry in entries:
            leader = entry.leader
            start_key, end_key = key("start_key", entry.start_key), key("end_key", entry.end_key)
            if end_key and start_key >= end_key:
                raise ValueError("end_key: is not after start_key")
            packed = [pack(peer.id, peer.store_id, peer.flags()) for peer in entry.peers or ()]
            led_by: Peer | None = None
            if leader is not None and (leader.id or leader.store_id):
                if not (leader.id and leader.store_id):
                    raise ValueError(f"leader.{'store_id' if leader.id else 'id'}: is missing")
                led_by = Peers.peer_of(leader.id, leader.store_id, leader.flags())
            yield Region(
                entry.id,
                start_key,
                end_key,
                epoch_of(entry.epoch),
                Peers(b"".join(packed)),
                led_by,
                entry.approximate_size,
                entry.approximate_keys,
            )

    def _key(self, field: str, text: str) -> bytes:
        try:
            key = bytes.fromhex(text)
        except ValueError:
            key = b""
        # It lets spaces pass.
        if 2 * len(key) != len(text):
            raise ValueError(f"{field}: {_shown(text)} is no hexadecimal text")
        # In a map in order, regions begin where the ones before them end.
        if key == self._last_key:
            return self._last_key
        self._last_key = key
        return key

    def _epoch(self, entry: _Epoch) -> RegionEpoch:
        pair = entry.conf_ver, entry.version
        epoch = self._epochs.get(pair)
        if epoch is None:
            epoch = self._epochs[pair] = RegionEpoch(*pair)
        return epoch


_KINDS = {"int": "integer", "str": "text", "bool": "boolean", "array": "list", "object": "object"}


def _explained(error: str, value: object) -> str:
    """What msgspec has against a JSON value: the field, what it is, and what it is to be."""
    what, _, path = error.partition(" - at `$")
    path = path.strip(".`")
    if missing := re.search("required field `(.*)`", what):
        return f"{path}.{missing[1]}: is missing".lstrip(".")
    for step in re.findall(r"\w+", path):
        value = value[int(step)] if isinstance(value, list) else value[step]  # type: ignore[index]
    wanted = re.match(r"Expected `(\w+).*?`( [<>]= \d+)?", what)
    kind = _KINDS[wanted[1]] + (wanted[2] or "") if wanted else f"role ({', '.join(ROLES)})"
    return f"{path}: {_shown(value)} is no {kind}".removeprefix(": ")


def _shown(value: object) -> str:
    """A JSON value for a message: short, on one line, printable everywhere."""
    if isinstance(value, dict):
        return "an object"
    if isinstance(value, list):
        return "a list"
    text = ascii(value) if isinstance(value, str) else json.dumps(value)
    return text if len(text) <= 60 else text[:57] + "..."
