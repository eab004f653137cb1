"""Splits a stream of bytes into Cap'n Proto's messages."""

from __future__ import annotations

import struct
from collections.abc import Iterator

#: The largest message, as for the Rust client. A list of all topics of a large cluster fits.
MESSAGE_MAX_BYTES = 256 << 20
#: The most segments of a message, as in Cap'n Proto's own libraries.
_SEGMENTS_MAX = 511
_WORD_BYTES = 8
_first_word = struct.Struct("<II").unpack_from

#: A whole message, and its segments.
Frame = tuple[memoryview, list[memoryview]]


class ProtocolError(Exception):
    """The peer's bytes make no sense, so the connection has to end."""


class Frames:
    """Collects received bytes until they make whole messages.

    It keeps at most one unfinished message. Its memory grows with the bytes that have arrived, and
    not with the size that a header announces.
    """

    def __init__(self) -> None:
        self._pieces: list[bytes] = []
        self._missing_bytes = 0

    def feed(self, data: bytes) -> Iterator[Frame]:
        """Yields the messages that `data` completes."""
        if self._pieces:
            self._pieces.append(data)
            self._missing_bytes -= len(data)
            if self._missing_bytes > 0:
                return
            data = b"".join(self._pieces)
            self._pieces = []

        rest = memoryview(data)
        while rest:
            size_bytes, segments = _parse_header(rest)
            if size_bytes > len(rest):
                self._pieces = [bytes(rest)]
                self._missing_bytes = size_bytes - len(rest)
                return
            yield rest[:size_bytes], segments
            rest = rest[size_bytes:]


def _parse_header(data: memoryview) -> tuple[int, list[memoryview]]:
    """Returns the size of the first message in `data`, and its segments.

    The size may exceed `data`, and the segments are then of no use. If the header itself is
    incomplete, the size is only a lower bound.
    """
    if len(data) < _WORD_BYTES:
        return _WORD_BYTES, []

    extra_segments, first_segment_words = _first_word(data)
    if extra_segments >= _SEGMENTS_MAX:
        raise ProtocolError("the peer does not speak Cap'n Proto")

    if extra_segments == 0:  # a shortcut for nearly every small message
        end = (first_segment_words + 1) * _WORD_BYTES
        if end <= MESSAGE_MAX_BYTES:
            return end, [data[_WORD_BYTES:end]]

    # The header has 4 bytes for the count and 4 for each segment's size, padded to whole words.
    header_bytes = (extra_segments + 3) // 2 * _WORD_BYTES
    if len(data) < header_bytes:
        return header_bytes, []

    segments = []
    end = header_bytes
    for size_words in struct.unpack_from(f"<{extra_segments + 1}I", data, 4):
        start = end
        end += size_words * _WORD_BYTES
        segments.append(data[start:end])

    if end > MESSAGE_MAX_BYTES:
        raise ProtocolError(f"a message is larger than {MESSAGE_MAX_BYTES >> 20} MiB")
    return end, segments
