"""Parses and writes Region maps in PD's JSON format: `pd-ctl region` and `/pd/api/v1/regions`.

    {"count": n, "regions": [region…]}       one or more of these, a bare list, or bare regions
    region   id · start_key · end_key (hex of the encoded key) · epoch · peers · leader ·
             approximate_size (MiB) · approximate_keys
    epoch    conf_ver · version
    peer     id · store_id · role_name or role (number) · is_witness

Lines before and after the JSON are ignored, such as a prompt, log lines or the headers of `curl
-i`. The output of `tikv-ctl raft region`, which has other field names, is accepted too. The ID
and both keys are required. PD prints a leader without IDs if the leader is unknown. A map
is parsed Region by Region, because a million Regions are about 500 MB of text.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Annotated, Literal

import msgspec

from bkctl.errors import RegionMapError
from bkctl.process.files.small import read_pieces
from bkctl.regions.collector import collector_paused
from bkctl.regions.json_stream import JsonStream
from bkctl.regions.region import NO_EPOCH, ROLES, Peer, Peers, Region, RegionEpoch
from bkctl.user_data import private

# A Region takes about 500 bytes, or three times that if the JSON is indented.
_MAX_BYTES = 1 << 32
_ADVICE = "fetch the Region map again from PD (pd-ctl region)"
_NUMBERS = {"id", "store_id", "conf_ver", "version", "approximate_size", "approximate_keys"}
_DIGITS = re.compile("[0-9]{1,19}")
# Matches a prompt before the JSON on its line. Log lines also start with a bracket, and must not
# match.
_BEGINNING = re.compile(r"[ \t\ufeff»>]*(?=\{|\[[ \t]*(?:\{|\]|\r?\n|$))")
# Matches up to the last end of a Region that another Region follows; only Regions have a start_key
# or end_key.
_REGIONS = re.compile(r'(.*\})\s*,(?=\s*\{[^{}]*"(?:start|end)_key")', re.DOTALL)


def load(path: Path) -> list[Region]:
    """Load the Regions from a file of PD's JSON; raise RegionMapError if that fails."""
    try:
        return _read(read_pieces(path, _MAX_BYTES, waits=True), str(path))
    except (OSError, ValueError) as e:
        reason = e.strerror if isinstance(e, OSError) and e.strerror else str(e)
        raise RegionMapError(
            f"cannot read the Region map {path}: {reason}; --region-map accepts a file path, "
            "'pd', 'store' or 'none'"
        ) from None


def parse(text: bytes | str, source: str) -> list[Region]:
    """Parse PD's JSON list of Regions, and return them in their original order, with duplicates.

    Raise RegionMapError for invalid input. Its message names `source`, the Region and the invalid
    field.
    """
    return _read([text.encode("utf-8", "surrogatepass") if isinstance(text, str) else text], source)


def _read(pieces: Iterable[bytes], source: str) -> list[Region]:
    with collector_paused():
        stream = JsonStream(pieces, source, _ADVICE)
        stream.skip_to(_BEGINNING)
        regions = _regions(stream, source)
        while stream.has_next_object(_BEGINNING):  # `pd-ctl region scan` prints one per batch
            batch, end_key = _regions(stream, source), regions[-1].end_key if regions else b""
            if not end_key or (batch and b"" < batch[0].end_key <= end_key):
                raise RegionMapError(
                    f"{source}: a JSON document does not continue the Regions of the previous "
                    f"one, so there are several Region maps; {_ADVICE}"
                )
            regions += batch
    return regions


def _regions(stream: JsonStream, source: str) -> list[Region]:
    if stream.peek() != "{":
        return _region_list(stream, source)
    regions = None
    others: dict[str, object] = {}
    for name in stream.members():
        # If a member name is repeated, the last one wins, as in other JSON parsers.
        if name == "regions":
            regions = _region_list(stream, source)
        else:
            others[name] = stream.value()
    if regions is not None:
        return regions
    reader = RegionReader(source)
    if isinstance(infos := others.get("region_infos"), dict):
        return [reader.one(_from_tikv_ctl(info), n) for n, info in enumerate(infos.values())]
    if "start_key" not in others:
        raise RegionMapError(f'{source}: the JSON has no "regions" field; {_ADVICE}')
    regions = [reader.one(others, 0)]
    while stream.peek() == "{":  # as `jq -c '.regions[]'` prints them
        regions.append(reader.one(stream.value(), len(regions)))
    return regions


def _with_numbers(value: object) -> object:
    """Return a parsed JSON value with its IDs and counts converted from strings to integers."""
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


def _from_tikv_ctl(info: object) -> object:
    """Convert a Region from tikv-ctl's JSON format to PD's; return other values unchanged."""
    try:
        region = info["region_local_state"]["region"]  # type: ignore[index]
        return {**region, "epoch": region["region_epoch"]}
    except (KeyError, TypeError):
        return info


def _region_list(stream: JsonStream, source: str) -> list[Region]:
    if stream.peek() != "[":
        raise RegionMapError(
            f"{source}: regions: {_describe_value(stream.value())} is not a list, but this JSON "
            f"field must list the Regions; {_ADVICE}"
        )
    reader = RegionReader(source)
    return stream.elements(_REGIONS, reader.many, reader.one)


def dump(regions: Iterable[Region], shown: Callable[[dict[str, object]], object] = dict) -> str:
    """Format Regions as PD's JSON for `parse`, one per line with upper-case hex keys.

    `shown` can redact each Region's JSON object.
    """
    lines = [json.dumps(shown(_as_json(region)), separators=(",", ":")) for region in regions]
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


# PD's IDs start at 1, and all of its numbers fit in 63 bits.
_Id = Annotated[int, msgspec.Meta(ge=1, le=(1 << 63) - 1)]
_Count = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
_Role = Literal[0, 1, 2, 3, "Voter", "Learner", "IncomingVoter", "DemotingVoter"]
_FLAGS: dict[int | str | None, int] = {role: number for number, role in enumerate(ROLES)}
_FLAGS |= {number: number for number in range(len(ROLES))}


class _Peer(msgspec.Struct, gc=False):
    id: _Id
    store_id: _Id
    # PD 6.5 and later print an unknown leader as {"role_name": ""}.
    role_name: _Role | Literal[""] | None = None
    role: _Role | None = None
    is_witness: bool | None = None
    is_learner: bool | None = None

    def flags(self) -> int:
        """Pack the peer's role and whether it is a witness into one byte.

        The byte is the role's number, plus the bit 0x80 for a witness.
        """
        role = self.role if self.role_name in (None, "") else self.role_name
        # Older PD versions have no roles, only a learner flag.
        flags = bool(self.is_learner) if role is None else _FLAGS[role]
        return flags | Peers.WITNESS if self.is_witness else flags


class _Leader(_Peer, gc=False):
    id: _Count = 0
    store_id: _Count = 0


class _Epoch(msgspec.Struct, gc=False):
    conf_ver: _Count
    version: _Count


class _RegionEntry(msgspec.Struct, gc=False):
    id: _Id
    start_key: str
    end_key: str
    epoch: _Epoch | None = None
    peers: list[_Peer] | None = None
    leader: _Leader | None = None
    approximate_size: _Count | None = None
    approximate_keys: _Count | None = None


class RegionReader:
    """A converter from PD's JSON to Region objects; `source` names the input in error messages.

    It uses msgspec, which is about three times as fast as Python's JSON parser. To save memory,
    equal epochs and the boundary key of adjacent Regions share one object.
    """

    def __init__(self, source: str) -> None:
        self._source = source
        self._decode = msgspec.json.Decoder(list[_RegionEntry]).decode
        self._epochs: dict[tuple[int, int], RegionEpoch] = {}
        self._last_key = b""

    def many(self, text: str) -> list[Region] | None:
        """Parse a JSON list of Regions quickly, and return None if any of them is invalid.

        The caller can then pass each element to `one` to get a precise error message.
        """
        try:
            return list(self._regions(self._decode(text)))
        except (msgspec.MsgspecError, ValueError, RecursionError):
            return None

    def one(self, value: object, index: int) -> Region:
        """Convert one parsed element of PD's JSON list of Regions to a Region.

        Raise RegionMapError if it is invalid. The message names the Region by its ID or, failing
        that, by `index`, its position in the list.
        """
        try:
            return next(self._regions([msgspec.convert(_with_numbers(value), _RegionEntry)]))
        except msgspec.ValidationError as e:
            field_problem = _explain_validation_error(str(e), value)
        except ValueError as e:
            field_problem = str(e)
        region_id = value.get("id") if isinstance(value, dict) else None
        is_known = isinstance(region_id, int) and not field_problem.startswith("id:")
        region_label = (
            f"region {_describe_value(region_id)}" if is_known else f"region at index {index}"
        )
        raise RegionMapError(f"{self._source}: {region_label}: {field_problem}; {_ADVICE}")

    def _regions(self, entries: list[_RegionEntry]) -> Iterator[Region]:
        """Yield a Region for each entry; raise ValueError that names any invalid field."""
        pack, key, epoch_of = Peers.ENTRY.pack, self._key, self._epoch
        for entry in entries:
            leader = entry.leader
            start_key, end_key = key("start_key", entry.start_key), key("end_key", entry.end_key)
            if end_key and start_key >= end_key:
                raise ValueError(
                    "end_key: is not after start_key, so the Region's key range is invalid"
                )
            packed = [pack(peer.id, peer.store_id, peer.flags()) for peer in entry.peers or ()]
            led_by: Peer | None = None
            if leader is not None and (leader.id or leader.store_id):
                if not (leader.id and leader.store_id):
                    raise ValueError(
                        f"leader.{'store_id' if leader.id else 'id'}: is missing; a Region's "
                        "leader needs both a peer ID and a store ID"
                    )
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
        # `bytes.fromhex` accepts spaces, so check the length too.
        if 2 * len(key) != len(text):
            raise ValueError(
                f"{field}: {private(_describe_value(text))} is not a hexadecimal string"
            )
        # In a sorted map, each Region starts where the previous one ends.
        if key == self._last_key:
            return self._last_key
        self._last_key = key
        return key

    def _epoch(self, entry: _Epoch | None) -> RegionEpoch:
        if entry is None:
            return NO_EPOCH
        pair = entry.conf_ver, entry.version
        epoch = self._epochs.get(pair)
        if epoch is None:
            epoch = self._epochs[pair] = RegionEpoch(*pair)
        return epoch


_KINDS = {
    "int": "an integer",
    "str": "a string",
    "bool": "a boolean",
    "array": "a list",
    "object": "an object",
}


def _explain_validation_error(error: str, value: object) -> str:
    """Reword a msgspec validation error to name the field, its value and the expected type."""
    what, _, path = error.partition(" - at `$")
    path = path.strip(".`")
    if missing := re.search("required field `(.*)`", what):
        return f"{path}.{missing[1]}: is missing".lstrip(".")
    for step in re.findall(r"\w+", path):
        value = value[int(step)] if isinstance(value, list) else value[step]  # type: ignore[index]
    wanted = re.match(r"Expected `(\w+).*?`( [<>]= \d+)?", what)
    kind = _KINDS[wanted[1]] + (wanted[2] or "") if wanted else f"a role ({', '.join(ROLES)})"
    return f"{path}: {_describe_value(value)} is not {kind}".removeprefix(": ")


def _describe_value(value: object) -> str:
    """Format a JSON value for a message, as one short line of ASCII."""
    if isinstance(value, dict):
        return "an object"
    if isinstance(value, list):
        return "a list"
    text = ascii(value) if isinstance(value, str) else json.dumps(value)
    return text if len(text) <= 60 else text[:57] + "..."
