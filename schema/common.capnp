@0xb1f3a6d2c04e7a91;
# What the client and the peer interface share: errors, records, partitions.
#
# Kept true: fields are only ever added; a number that stands here keeps its meaning for ever.

enum ErrorCode {
  # Stable codes. The table in README.md says which calls may be sent again as they are.
  ok @0;                  # never sent
  invalid @1;             # the request is malformed or out of range; do not retry
  unknownTopic @2;        # no topic of this name (or this incarnation)
  unknownPartition @3;    # partition index out of range
  topicExists @4;         # create of a name that is taken
  tooLarge @5;            # a record or batch over the limit; `detail` says which
  busy @6;                # a bounded queue is full; retry after `retryAfterMs`
  diskFull @7;            # no room; nothing was written
  notOwner @8;            # this node does not own the partition now; `node` may say who does
  frozen @9;              # the partition takes no appends for a moment (handoff)
  closed @10;             # the partition's log stopped after an I/O error; it is reopened by itself where it can be
  staleLease @11;         # the lease was settled, or its record has gone to another consumer
  notLeader @12;          # metadata command must go to `node`
  unknownOutcome @13;     # it may or may not have happened; ask before undoing anything
  unavailable @14;        # needed peer, quorum or disk cannot be reached now; retry
  refused @15;            # a guard of the metadata refused it; `detail` says which
  timeout @16;            # the deadline passed; like unknownOutcome for changes
  notMember @17;          # the caller (or callee) is not a member, or was removed
  unsupported @18;        # a newer peer's request
  internal @19;           # a bug or a failed disk here; see the node's log
  dead @20;               # the partition's owner is marked dead
  shuttingDown @21;       # the node is stopping; use another
  corrupt @22;            # bytes at the source failed their checksum
}

struct Error {
  code @0 :ErrorCode;
  message @1 :Text;       # one sentence for a person: what happened
  hint @2 :Text;          # one sentence: what to do next
  retryAfterMs @3 :UInt32;  # 0: no advice
  detail @4 :Text;        # machine-readable extra: a word such as not_until_done, or a JSON object; may be empty
  node @5 :Text;          # `host:port` of the node to ask instead (leader, owner), may be empty
}

struct Record {
  key @0 :Data;           # absent (null) = no key
  value @1 :Data;
  timeMs @2 :UInt64;      # record time, ms since the Unix epoch; 0 = the node's clock decides. More than a
                          # day ahead of that, or longer ago than the topic's retention: invalid
  headers @3 :List(Header);  # at most 64, with 64 KiB of names and values; they come on top of the limit for key and value
  delayMs @4 :UInt64;     # produce only: not delivered until so long after it was accepted. At most 365 days, and
                          # less than the topic's retention by age
  atMs @5 :UInt64;        # the same as a time, ms since the Unix epoch; 0: none. A delayed record is read with this set
  dedupId @6 :Data;       # 1 to 128 bytes; absent: none. Within the topic's window, a repeat with this key and id is not stored
  acceptedMs @7 :UInt64;  # with dedupId: when a node accepted the record. produce sets it; only what nodes pass on keeps it
}

struct Header {
  name @0 :Text;          # 1 to 256 bytes, no control characters, once a record. "narad." begins only those that Narad writes
  value @1 :Data;
}

struct Partition {
  topic @0 :UInt64;       # topic incarnation
  index @1 :UInt32;
}

struct Backlog {
  # The records between a partition's frontier and its high-watermark that a consumer does not get now.
  ackedAhead @0 :UInt64;     # acked out of order
  inFlight @1 :UInt64;       # out with consumers
  inFlightForMs @2 :UInt64;  # until the last of their leases ends
  delayed @3 :UInt64;        # waiting for a retry, or for their own due time
  delayedForMs @4 :UInt64;   # until the last of them is due
  blocked @5 :UInt64;        # due, and not delivered
  blockedBy @13 :Block;      # why not
  spent @6 :UInt64;          # delivered maxDeliveries times, and not in the dead-letter topic yet
  oldestLeaseMs @7 :UInt64;  # how long the oldest lease has been held
  oldestReadyMs @8 :UInt64;  # how long the oldest record has been due; 0: none is, or its owner has not looked yet
  scheduled @9 :UInt64;      # of the delayed ones, those that wait for their own due time
  duplicates @11 :UInt64;    # not records: repeats dropped by their dedup ids since the owner opened the partition
  behindKey @10 :UInt64;     # of the blocked ones, those known to wait for an earlier record of their key
  pinnedBytes @12 :UInt64;   # with deleteAcked: about how many bytes of acked records stay for the unfinished one at the frontier
}

enum Block {
  unknown @0;                # nothing is blocked
  key @1;                    # all of them wait for earlier records of their keys
  paused @2;                 # the topic is paused
  handover @3;               # the leases are on their way to a new owner
  maxLeases @4;              # consumers hold as many records as the topic allows
  retries @5;                # records that wait for a retry fill a maxLeases that is below its default
  memory @6;                 # the owner's memory for delivery state is used up
  waitingLimit @7;           # as many records wait as any partition may have
  clock @8;                  # they have due times, and the owner doubts its clock
  rate @9;                   # the partition has used its share of the topic's maxRate
}

struct Expiring {
  # What a retention would delete of a partition now, with an estimate of the records that exceed a size limit and
  # only wait for the rest of their segment. Null where it was not asked for, or is not known.
  records @0 :UInt64;
  unread @1 :UInt64;         # of them, those that nobody has acked, or that a child still lacks
  bytes @2 :UInt64;
  notDue @3 :UInt64;         # of the unread ones, those whose own due time has not come
}
