@0xe27c4b18f05d9a3c;
# The interface between nodes: Raft, metadata, dispatch, and the move.
#
# Kept true: each call names incarnations, epochs, move and handoff ids, so a late or repeated
# message can only be refused; every result carries `error`, absent when the call succeeded.

using Common = import "common.capnp";

interface Peer {
  raft @0 (kind :UInt16, body :Data, cluster :UInt64) -> (body :Data, error :Common.Error);
  # One Raft message; kinds and bodies belong to the Raft layer. At most 2 MiB. cluster: the sender's,
  # 0 while it has not learnt it; a node of another cluster refuses (detail "other_cluster").

  propose @1 (command :Data) -> (index :UInt64, reply :Data, error :Common.Error);
  # A metadata command (JSON) for the leader. notLeader names the leader; unknownOutcome: ask.

  readIndex @2 () -> (index :UInt64, error :Common.Error);
  # At the leader: confirmed by a quorum round that started after this call arrived.

  heartbeat @3 (beat :Heartbeat) -> (commitIndex :UInt64, leaseMs :UInt32, term :UInt64,
                                      registered :Bool,
          error :Common.Error, timeMs :UInt64, wantsEnds :Bool);
  # timeMs: the leader's wall clock; 0: not reported. wantsEnds: the next heartbeats should have growth for all partitions.
  # At the leader. leaseMs 0: this answer renews no lease (the node is marked dead, or unknown).
  # A lease counts from the sending of the beat, once commitIndex is applied at the sender.

  join @4 (request :JoinRequest) -> (index :UInt64, error :Common.Error, cluster :UInt64);
  # At the leader: registers the process; a new node also becomes a learner. cluster: which one this
  # is, 0 while that is not decided.

  append @5 (partition :Common.Partition, epoch :UInt64, wal :UInt64, seqs :List(UInt64),
             records :List(Common.Record))
      -> (end :UInt64, duplicates :UInt32, error :Common.Error, fullOfDelays :Bool);
  # At the owner: dispatched records, seqs ascending, at most 4 MiB. Durable when answered.
  # fullOfDelays: the caller should accept no more delayed records for this partition.

  openCopy @6 (partition :Common.Partition, epoch :UInt64, moveId :UInt64, target :Text)
      -> (manifest :Manifest, error :Common.Error, sendsPieces :Bool);
  # sendsPieces: always true, since a target of 0.21.0 reads it.
  refreshCopy @7 (partition :Common.Partition, moveId :UInt64, steer :Bool, steerKeyed :Bool)
      -> (manifest :Manifest, error :Common.Error, steering :Bool);
  # `steer` asks the owner to send fresh records without a key to siblings, `steerKeyed` those with one too.
  # openCopy is repeatable; the session belongs to (partition, moveId). The bulk channel serves
  # ranges of an open session below its durable lengths.
  checkPrefix @8 (partition :Common.Partition, moveId :UInt64, segment :Segment)
      -> (match :Bool, error :Common.Error);
  # Whether the bytes 0..durableLen of this segment have this digest at the owner.
  # This and refreshCopy need no session if moveId is 0.
  freeze @9 (partition :Common.Partition, moveId :UInt64, handoffId :UInt64, staged :Segment)
      -> (capture :Manifest, settleUs :UInt64, error :Common.Error, tail :Data);
  # Stops accepting and appending, waits for appends in flight, answers with the final capture.
  # Repeatable: asked again it answers with the capture of the same freeze.
  # `staged` is the caller's last segment. `tail` is all that it lacks of the capture's last one, or empty.
  # Without `staged` there is no tail.
  renewFreeze @10 (partition :Common.Partition, handoffId :UInt64) -> (error :Common.Error);
  # Progress of the drain: starts the freeze's time-to-live anew.
  closeCopy @11 (partition :Common.Partition, moveId :UInt64) -> (error :Common.Error);

  serves @12 (partition :Common.Partition, epoch :UInt64) -> (serves :Bool, error :Common.Error);
  # Whether this node has this epoch's log open; asked before the old copy is reclaimed.

  localMoves @13 () -> (moves :Data, error :Common.Error);
  # JSON: the running and latest finished moves whose target is this node.

  localPartitions @14 (topic :UInt64, retentionMs :UInt64, retentionBytes :UInt64) 
    -> (partitions :List(PartitionStat), error :Common.Error, unopened :List(PartitionStat),
        undispatched :List(UndispatchedRecords));
  # topic 0: of all topics. unopened: those that cannot be opened; they have a failure and no figures.

  transferLeader @15 (to :Text) -> (error :Common.Error);

  restored @16 (disk :UInt64) -> (term :UInt64, error :Common.Error);
  # At the leader: the caller runs on a restored copy of its directory, and is out of Raft's membership when
  # this is answered. Refused while the original is heard.

  recheck @17 (partition :Common.Partition, moveId :UInt64, segment :Segment)
    -> (damaged :List(Range), changed :Bool, error :Common.Error, removed :UInt64);
  # At the owner: reads a segment from the disk again, and describes it as it is there from now on. damaged: offsets
  # that cannot be read; a range is empty where the damage costs no record. changed: its digest is another one now.
  # removed: how many of the damaged offsets had no record, because a compaction had removed it.

  leaseUpdate @18 (partition :Common.Partition, epoch :UInt64, bulkToken :UInt64, stream :UInt64, seq :UInt64,
                   applied :UInt64, handover :Bool)
    -> (update :Data, error :Common.Error);
  # At the owner of that epoch: the next changes of its lease table (storage/FORMAT.md, "Update"). The caller draws
  # `stream`, numbers its calls in `seq`, and names in `applied` the call whose answer it has applied last.
  # Before the flip the call needs the session's bulkToken. handover: the caller owns the next epoch, so this node
  # stops serving consumers for good. refused: this node does not have the table, or the call is late.

  queueOrder @19 (order :Data) -> (outcome :Data, error :Common.Error);
  # JSON: an operator's query or command about one topic, for every shard of this node (node/base/src/messages/commands.rs).

  relay @20 (partition :Common.Partition, records :List(Common.Record))
    -> (slots :List(Slot), error :Common.Error, fullOfDelays :Bool);
  # At the owner: records with dedup ids that the caller has admitted, and whose producer waits. They keep their acceptedMs.
  # Durable when answered, with one slot a record. Nothing is stored after any error but unknownOutcome and internal.
  # Without records it only asks for fullOfDelays.

  watch @21 (watch :UInt64, sequence :UInt64, add :List(WatchSubject), waitMs :UInt32)
    -> (woken :List(WatchSubject), error :Common.Error);
  # Waits until watched subjects may have records at this node, and names them. They are watched no longer then.
  # The caller draws `watch`, and numbers its calls from 0. Call 0 replaces this capability's watch, and each call
  # ends the one before. After a lost answer the caller begins a new watch.

  probeCopyRate @22 () -> (joins :Bool, error :Common.Error);
  # The caller has lifted its adaptive throttle for about a second, to measure how fast its moves can be.
  # joins: this node has done the same, and invites the peers of its own moves.
}

struct WatchSubject {
  topic @0 :UInt64;
  partition @1 :Int32 = -1;    # -1: any
}

struct Slot {
  offset @0 :UInt64;
  duplicate @1 :Bool;          # a repeat of the record at that offset
}

struct Heartbeat {
  node @0 :Text;
  incarnation @1 :UInt64;
  applied @2 :UInt64;
  undispatched @3 :UInt64;     # records in ingress WALs
  heldCopies @4 :UInt32;       # ended copies on its disk, not salvaged or reclaimed yet
  diskFreeBytes @5 :UInt64;
  diskUsedBytes @6 :UInt64;
  partitionBytes @7 :List(PartitionBytes);  # owned partitions, for the planner; bounded: others in turn
  cluster @8 :UInt64;          # the sender's; 0: not known
  waitingFor @9 :List(WaitingRecords);      # of the undispatched ones, those that can go to a dead owner only
  failedPartitions @10 :UInt32;  # owned partitions that cannot be opened, written or read
  diskWarning @11 :Text;       # why its disk can lose records; empty: no reason is known
  diskHung @12 :Bool;          # its disk ends no writes
  suspects @13 :List(Suspect); # the members that it routes around; only shown, never acted on
  recordsPerHour @14 :List(UInt64);  # of the first partitions of partitionBytes; the others are idle
  stuckMoves @15 :List(StuckMove);   # the moves into it that get no further; bounded
  damagedMoves @16 :List(UInt64);    # the moves into it, stuck or not, that have met damage; bounded
  diskOverloaded @17 :Bool;    # its disk cannot keep up with its producers
  growth @18 :List(LogGrowth); # of the first partitions of partitionBytes; the others are idle
  finalizesManually @19 :Bool; # this and the next are as in a client's Member; only shown, never acted on
  firstRelease @20 :Text;
}

struct LogGrowth {
  end @0 :UInt64;              # the offset after the log's last record
  writtenBytesPerS @1 :UInt64;
}

struct StuckMove {
  moveId @0 :UInt64;
  reason @1 :Text;             # a label of narad_stuck_moves; a move with an unknown one is ignored
  stagedBytes @2 :UInt64;
  hasMetDamage @3 :Bool;       # retired: false
  error @4 :Text;              # for people
}

struct Suspect {
  node @0 :Text;
  reason @1 :Text;             # for people
}

struct UndispatchedRecords {
  topic @0 :UInt64;
  records @1 :UInt64;          # in the node's ingress WALs
}

struct WaitingRecords {
  node @0 :Text;               # the dead owner
  records @1 :UInt64;
}

struct PartitionBytes {
  partition @0 :Common.Partition;
  bytes @1 :UInt64;
  sparedBytes @2 :UInt64;      # of those, the segment in which the limit of a retention by size lies; no quota counts it
}

struct JoinRequest {
  node @0 :Text;
  addr @1 :Text;
  bulkAddr @2 :Text;
  httpAddr @3 :Text;
  incarnation @4 :UInt64;
  disk @5 :UInt64;
  shards @6 :UInt32;
  version @7 :Text;
  founder @8 :Bool;            # started with --peers on an empty disk: refused by a cluster without it
  cluster @9 :UInt64;          # the one that its data directory belongs to; 0: none, or not known
  hasLog @10 :Bool;            # it has a cluster's metadata: refused by one that does not know the node
  recovery @11 :UInt64;        # the latest replaced quorum that its metadata has; 0: none
  appliedTerm @12 :UInt64;     # the last entry of its log that it has applied; only with hasLog
  appliedIndex @13 :UInt64;
}

struct Segment {
  base @0 :UInt64;
  epoch @1 :UInt64;
  durableLen @2 :UInt64;
  digest @3 :UInt32;
  end @4 :UInt64;
  sealed @5 :Bool;
}

struct Manifest {
  segments @0 :List(Segment);
  start @1 :UInt64;
  hwm @2 :UInt64;
  frontier @3 :UInt64;
  marks @4 :List(Mark);
  fenceHwm @5 :UInt64;
  fenceEnd @6 :UInt64;         # 0: no fence
  writeBytesPerS @7 :UInt64;   # W, as the owner measures it
  bulkToken @8 :UInt64;        # what the bulk channel wants to see for this session
  acked @9 :List(Range);     # above the frontier: in order, apart, below hwm, at most 1024
  storedMs @10 :List(UInt64);  # when each segment's last record was stored; empty: not reported
  cursors @11 :List(Cursor);   # at most 108
}

struct Cursor {
  # How far a child has received a partition.
  child @0 :UInt64;
  epoch @1 :UInt64;
  next @2 :UInt64;
  streamEnd @3 :UInt64;
  stream @4 :UInt32;
}

struct Lag {
  # As in Child of the client interface.
  epoch @0 :UInt64;
  records @1 :UInt64;
  bytes @2 :UInt64;
  overdueMs @3 :UInt64;
  dropped @4 :UInt64;
  notDue @5 :UInt64;
}

struct Range {
  from @0 :UInt64;
  to @1 :UInt64;
}

struct Mark {
  wal @0 :UInt64;
  seq @1 :UInt64;
}

struct PartitionStat {
  index @0 :UInt32;
  epoch @1 :UInt64;
  start @2 :UInt64;
  hwm @3 :UInt64;
  frontier @4 :UInt64;
  bytes @5 :UInt64;
  topic @6 :UInt64;          # 0: the one that was asked for
  backlog @7 :Common.Backlog;
  failure @8 :Text;
  expiring @9 :Common.Expiring;  # under the retention that the call names
  lags @10 :List(Lag);
  segments @11 :UInt64;
  failures @12 :UInt64;      # nacks, rejects and expired leases since the partition was opened
}
