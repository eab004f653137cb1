@0xd8a90c57e1b24f63;
# The client interface: the bootstrap capability of every node's listener.
#
# Kept true: every result carries `error`, absent (null) when the call succeeded; no call kills the
# connection; units stand in the names.

using Common = import "common.capnp";
using Peer = import "peer.capnp";

interface Node {
  info @0 () -> (info :NodeInfo, timeMs :UInt64, cluster :UInt64, condition :NodeCondition,
                 cutOff :Bool, membersStamp :UInt64, backingUp :Bool);
  # Who answers: id, version, limits; its wall clock and the id of its cluster (each 0: not reported).
  # It waits for no disk, so it serves as a probe.
  # cutOff: it reaches no leader, or fewer than half of the members, so another node may serve a client better.
  # membersStamp: changes when a member joins, restarts, dies, returns or leaves.
  # backingUp: a backup of this node runs.

  produce @1 (topic :Text, records :List(Common.Record), partition :Int32 = -1, hops :UInt8 = 0, timeoutMs :UInt32 = 0)
      -> (results :List(ProduceResult), error :Common.Error);
  # Appends a batch durably before it answers. partition -1: keys hash, unkeyed records stick to an
  # open local partition. One result a record, in order. At most 10000 records and 4 MiB a call.
  # hops: how many nodes have passed the records on already; 0 for clients, whom a delay child refuses. Hops
  # count only from a node, or a user who may alter the topic. A node that is leaving
  # passes records on, and refuses (unavailable) those that were passed on often enough.
  # timeoutMs: how long the caller waits for this answer; 0 stands for 10000. While the disk is overloaded, a call waits
  # for its turn. If that does not come in time, nothing is stored, and the error is busy with the detail disk_overloaded.
  # A call whose turn has come is never cut short.

  consume @2 (topic :Text, maxRecords :UInt32 = 100, maxBytes :UInt32 = 1048576, waitMs :UInt32 = 0,
              visibilityMs :UInt32 = 0, localOnly :Bool = false, partition :Int32 = -1,
              consumer :Text, holder :UInt32 = 0, runs :Bool = false, below :UInt64 = 0, acks :List(Lease),
              redrive :Bool = false, ahead :UInt32 = 0, untilUnreached :Bool = false, turnCeiling :Int64 = -1)
      -> (records :List(Delivery), error :Common.Error, receipt :Receipt, acked :List(LeaseResult),
          unreached :List(Text), condition :NodeCondition, turnLevel :UInt32, turnKeys :UInt32);
  # Leases up to maxRecords. waitMs > 0 parks until something is there (at most 60000). visibilityMs
  # 0: the topic's setting; at most 43200000 (12 h), more is invalid. localOnly: only partitions that
  # this node owns. receipt: see there; null when nothing was leased. partition: only this one; -1: any.
  # consumer: the caller's name in listConsumers; at most 128 bytes, no control characters. holder: for nodes that relay.
  # runs: in a FIFO queue of SQS, the answer may have several records of one key, which are to run in order.
  # below: records from this offset on get no first delivery; 0: no bound. Needs waitMs 0.
  # acks: leases that are acked first, as by ack with localOnly, so that no other node delays the call. acked has
  # one result for each; send with ack what is neither ok nor staleLease. A lease that is refused after that is an
  # answer without records.
  # redrive: the caller only moves the records, so a maxLeases below 1024 does not bound it.
  # ahead: after maxRecords records, up to so many more (256 at most) for a worker that starts them within milliseconds. Only first
  # deliveries come so, and none while a retry is due. None come to a call that had to wait, or from a topic that is ordered, has a
  # maxRate, a maxDeliveries of 1 or 2, or a maxLeases below 1024.
  # unreached: the ids of the owners whose records are missing, because they are dead or this node cannot reach them.
  # untilUnreached: the wait also ends as soon as unreached would name an owner.
  # condition: as in info, in an answer without records.
  # turnCeiling: for nodes that relay, with localOnly and no wait. A fair topic serves only keys with at most so many
  # leases; -1: any. turnLevel then tells the leases of the key that was next here, and turnKeys how many keys wait here
  # (0: none).
  # A paused topic answers without records. One that only feeds children is refused.

  ack @3 (topic :Text, leases :List(Lease), localOnly :Bool = false, inTime :Bool = false)
      -> (results :List(LeaseResult), error :Common.Error);
  # One result a lease, in order. Each lease goes to its partition's owner; localOnly: a lease of
  # another node's partition is answered notOwner instead. A lease outlives restarts and moves: after any error
  # but staleLease, ask again. After its end it is still accepted until another consumer is given the record;
  # with inTime, it is stale then.
  nack @4 (topic :Text, leases :List(Lease), delayMs :UInt32 = 0, localOnly :Bool = false,
           unread :Bool = false, unconfirmed :Bool = false, reason :Text, detail :Text)
      -> (results :List(LeaseResult), error :Common.Error);
  # Gives records back for delivery after delayMs: at most 43200000 (12 h), more is invalid.
  # delayMs 0: after the topic's retry backoff, or at once if it has none.
  # reason: why they failed, cut to 512 bytes. findJobs shows it until the next delivery; after the last, the dead letter has it as narad.reason.
  # detail: a stack trace or the like, cut to its first 4096 bytes. As reason, with the header narad.detail, but a restart or a move
  # forgets it.
  # unread: nobody has looked at them, so the delivery does not count; it takes no delay.
  # unconfirmed (with unread; for nodes): their consumer's connection ended before it released the Receipt.
  extend @5 (topic :Text, leases :List(Lease), visibilityMs :UInt32, localOnly :Bool = false, consumer :Text)
      -> (results :List(LeaseResult), error :Common.Error);
  # Keeps leases for visibilityMs from now: 1 to 43200000 (12 h), anything else is invalid. consumer: as in consume.

  replay @6 (topic :Text, partition :UInt32, from :UInt64, to :UInt64 = 0xffffffffffffffff,
             maxRecords :UInt32 = 1000, maxBytes :UInt32 = 1048576, localOnly :Bool = false,
             fromTimeMs :UInt64 = 0, waitingOnly :Bool = false, waitMs :UInt32 = 0)
      -> (records :List(Replayed), next :UInt64, start :UInt64, hwm :UInt64, skipped :UInt64,
          error :Common.Error, topicId :UInt64);
  # Reads without leases. `next` is where the next call goes on; done when next >= min(to, hwm).
  # fromTimeMs > 0: begins at the first record whose time is that or later, if that is behind `from`.
  # Later records can be older again.
  # waitingOnly: leaves out what is acked or out with a consumer.
  # waitMs: a read that begins at hwm waits so long for the log to grow, 60 s at most, even if `to` allows no record.
  # It is a long poll. A node of 0.21.0 answers at once, so pause after an empty answer that came early.
  # The caller has to look for gaps: the offsets below `start` are deleted, and `skipped` records were damaged.
  # topicId changes when the topic is deleted and created again. It is 0 from a node of 0.21.0.

  createTopic @7 (name :Text, partitions :UInt32, parent :Text, settings :TopicSettings)
      -> (topic :Topic, error :Common.Error);
  # parent: the topic whose nodes it is kept off. No record comes from there; for that, see createChild.
  listTopics @8 (figures :Bool = false) -> (topics :List(Topic), error :Common.Error);
  # figures: the owners are asked, as for describeTopic.
  describeTopic @9 (name :Text, retentionMs :UInt64, retentionBytes :UInt64)
    -> (topic :Topic, error :Common.Error);
  # With a retention that is not 0, each partition says what that would delete. Nothing is changed.
  deleteTopic @10 (name :Text) -> (error :Common.Error);
  # Detaches its children. Topics whose dead-letter topic it is keep their exhausted records. See previewRemoval.

  members @11 (local :Bool = false)
      -> (members :List(Member), leader :Text, term :UInt64, applied :UInt64, error :Common.Error, local :Bool,
          oldestRelease :Text, awaitsFinalization :List(Text), cluster :Text, answeredBy :Text, user :Text);
  # oldestRelease: how far the formats are finalised; awaitsFinalization: the features that wait for finalizeUpgrade.
  # cluster, answeredBy, user: the cluster's id in hexadecimal, the asked node, and the caller's login.
  # These five are empty if local is asked for.
  # Ask with local to learn addresses: the node then answers by itself, without leader, roles and figures.
  # local: what the asked node has applied so far, because the leader could not be asked. It may be old.
  moves @12 () -> (moves :List(Move), finished :List(Move), error :Common.Error);
  # Running moves, and the latest finished ones (a bounded history of this cluster's targets).
  plan @13 () -> (steps :List(PlanStep), notes :List(Text), error :Common.Error,
                  later :List(PlanStep), totalSteps :UInt64, totalBytes :UInt64, facts :List(Fact));
  # steps: what is started now; later: what waits for running moves to end. At most 1000 together are listed;
  # totalSteps counts all that have to move, those included of which the leader does not know enough yet to
  # plan them; totalBytes are their bytes as far as they are known.
  # facts: the sentences for programs, each obstacle once.
  moveTo @14 (topic :Text, partition :UInt32, to :Text) -> (moveId :UInt64, error :Common.Error);
  cancelMove @15 (topic :Text, partition :UInt32) -> (error :Common.Error);
  decommission @16 (node :Text, cancel :Bool = false, dryRun :Bool = false)
      -> (steps :List(PlanStep), notes :List(Text), error :Common.Error, blocked :List(Text),
          later :List(PlanStep), totalSteps :UInt64, totalBytes :UInt64, facts :List(Fact));
  # Superseded by decommissionNodes; clients of 0.21.0 still call it.
  throttle @17 (bytesPerS :UInt64 = 0, set :Bool = true, adaptive :Bool = false)
      -> (bytesPerS :UInt64, error :Common.Error, adaptive :Bool, sinceMoveId :UInt64);
  # 0 = unlimited. set = false only reads. adaptive (the default of a cluster): each node copies as fast as
  # its own produce latency allows; bytesPerS is 0 then. Moves with ids above sinceMoveId have begun under this limit.

  locate @18 (topic :Text) -> (topic :Topic, nodes :List(Member), error :Common.Error, avoided :List(Text));
  # What a client needs to send to owners directly; cheap, from local metadata.
  # avoided: the ids of the nodes that this one routes around, because they are suspects or dead.

  peer @19 (node :Text, incarnation :UInt64, cluster :UInt64)
      -> (peer :Peer.Peer, error :Common.Error);
  # The interface between nodes. cluster: the asking node's, 0 while it has not learnt it; a node of
  # another cluster refuses (detail "other_cluster").

  alterTopic @20 (name :Text, settings :TopicSettings, change :List(Setting), acceptLoss :Bool = false)
      -> (topic :Topic, error :Common.Error);
  # Changes the named settings of a living topic to the values in `settings` (0 or empty: the
  # default, or none) and leaves the others. All at once; in force on every node within moments.
  # From 0.22.0 on, a lower retention or feedOnly that could lose unfinished jobs is refused (detail "would_delete")
  # unless acceptLoss is set. A node of 0.21.0 makes no such check.

  pauseRebalance @21 (paused :Bool = true, set :Bool = true)
      -> (paused :Bool, error :Common.Error);
  # While paused no move is started; running ones go on. set = false only reads.

  forget @22 (node :Text, acceptLoss :Bool = false, deaths :UInt64)
      -> (loss :Loss, done :Bool, error :Common.Error);
  # What is lost when a dead node is given up for good; with acceptLoss it is given up: its
  # partitions begin anew, empty, on other nodes. deaths: Loss.deaths of the list whose loss is accepted;
  # refused when the node was heard since. 0: the node as it is now, whatever that loses.

  farewell @23 (node :Text, cluster :UInt64, recovery :UInt64)
      -> (removed :Bool, topics :List(Topic), error :Common.Error, lost :Bool, cluster :UInt64, facts :Text);
  # What hands over the disk of a node that is no member any more: whether this cluster has removed
  # that node, and all topics, without figures. Both as a leader has just confirmed them; unavailable
  # where none has. lost: it was a member only in what a replaced quorum alone knew, as the cluster that the
  # disk names and the latest replacement in its log say (each 0: none). The result's cluster is the one that
  # answers (0: not reported). facts: JSON for narad salvage alone, with salvage points and the cluster's
  # recoveries (empty: not reported).

  confirmClock @24 () -> (timeMs :UInt64, error :Common.Error);
  # The operator says that the clock of this very node is right, after it has leapt; answers its time.

  createChild @25 (name :Text, partitions :UInt32, settings :TopicSettings, attach :Attach)
      -> (attached :Attached, error :Common.Error);
  # Creates a topic and attaches it, or does neither. partitions 0: as many as the parent has, or one with a maxRate.

  attachChild @26 (name :Text, attach :Attach) -> (attached :Attached, error :Common.Error);
  # The topic receives every record that the parent commits after the answer. describeTopic of the parent tells the lag.

  detachChild @27 (name :Text) -> (error :Common.Error);
  # The topic keeps what it has. Records that it has not received yet, delayed ones too, never come.

  growTopic @28 (name :Text, partitions :UInt32) -> (topic :Topic, error :Common.Error);
  # Superseded by alterAndGrowTopic; clients of 0.21.0 still call it.

  login @29 (user :Text, secret :Text) -> (session :Node, error :Common.Error);
  # secret: the user's password, or a token (which needs no user). The session does what the user's grants
  # allow at the time of each call. A client certificate needs no login. Calls that are not allowed are
  # `refused`, with the detail tls_required, no_login, wrong_secret, login_ended or missing_grant.
  # A node that cannot ask the leader says unconfirmed instead of wrong_secret; another node may accept the login.

  listUsers @30 () -> (users :List(User), error :Common.Error);
  addUser @31 (name :Text, grants :List(Text), password :Text, token :Bool)
      -> (user :User, token :Text, error :Common.Error);
  # grants: as in "produce:orders.*". token: a random one is made and answered, this once. With neither
  # password nor token, only a certificate logs in.
  changeGrants @32 (name :Text, grant :List(Text), revoke :List(Text)) -> (user :User, error :Common.Error);
  setSecret @33 (name :Text, password :Text, token :Bool) -> (token :Text, error :Common.Error);
  # Replaces the password or token, and ends the logins made with it.
  deleteUser @34 (name :Text) -> (error :Common.Error);

  trimTopic @35 (name :Text) -> (records :UInt64, bytes :UInt64, error :Common.Error, kept :List(Text));
  # Deletes the segments of this very node's partitions that are wholly acked, and that every child has.
  # kept: for people, why records stay and until when, in the few partitions that keep the most acked ones.

  report @36 () -> (json :Text, error :Common.Error);
  # This very node's settings, machine, metrics and latest log lines, for a bug report.

  backup @37 (dir :Text) -> (backup :Backup, error :Common.Error);
  # Begins a backup of this very node in dir/ID on its machine, and saves its consumers' positions. Until the
  # capability is released no partition leaves the node, and a log deletes nothing until it is copied. busy while a move runs.

  previewRemoval @38 (name :Text, detach :Bool) -> (touches :List(Touch), error :Common.Error);
  # What deleteTopic, or with detach detachChild, would touch. Nothing is changed. It is refused where those would be.

  setQuota @39 (name :Text, partitions :UInt32) -> (user :User, error :Common.Error);
  # How many partitions the topics that the user creates may have together; 0: no quota.

  produceFull @40 (topic :Text, records :List(Common.Record), partition :Int32 = -1, hops :UInt8 = 0, timeoutMs :UInt32 = 0)
      -> (results :List(ProduceResult), error :Common.Error);
  # Superseded by produce; clients of 0.21.0 still call it.

  purgeTopic @41 (name :Text, dryRun :Bool = false) -> (records :UInt64, unreached :List(Unreached), error :Common.Error,
                                                        idsStillCount :Bool);
  # Acks every record that was acknowledged before the call, also leased ones and those in ingress WALs, and none that is
  # acknowledged after the answer. It has failed in part unless unreached is empty. Children keep and get what they would have.
  # idsStillCount: repeats of purged records may be dropped until their window ends; see purgeTopicAndIds.

  pauseTopic @42 (name :Text, paused :Bool = true) -> (unreached :List(Unreached), error :Common.Error);
  # Sets the setting `paused`, and waits until the owners follow it. The unreached ones do once they hear of it.

  listConsumers @43 (topic :Text) -> (consumers :List(Consumer), unreached :List(Unreached), error :Common.Error);
  # Those that hold records or have called within 70 s, the oldest lease first; at most 1000.

  listJobs @44 (topic :Text, state :JobState, partition :UInt32, from :UInt64, onePartition :Bool = false,
                maxRecords :UInt32 = 100)
      -> (jobs :List(Job), more :Bool, nextPartition :UInt32, nextOffset :UInt64, unreached :List(Unreached),
          error :Common.Error, skipped :UInt64);
  # Superseded by findJobs; clients of 0.21.0 still call it.

  settleJob @45 (topic :Text, partition :UInt32, offset :UInt64, action :JobAction) -> (error :Common.Error);
  # An operator's command about one record, whoever holds it.

  setAccessKey @46 (name :Text, add :Bool, grants :List(Text)) -> (user :User, id :Text, secret :Text, error :Common.Error);
  # Makes a key for signed calls to SQS, and answers it this once. It replaces the user's password, token or key.
  # add: the user is new, and has these grants.

  postpone @47 (topic :Text, leases :List(Lease), delayMs :UInt32, localOnly :Bool = false)
      -> (results :List(LeaseResult), error :Common.Error);
  # As nack, but the delivery does not count. delayMs: 0 (at once) to 43200000 (12 h); the retry backoff does not apply.

  reject @48 (topic :Text, leases :List(Lease), reason :Text, localOnly :Bool = false, detail :Text)
      -> (results :List(LeaseResult), error :Common.Error);
  # Makes dead letters of the records at once, with reason (cut to 512 bytes) as narad.reason. Where the topic has no
  # dead-letter topic, each lease is refused (detail "no_dead_letter") and goes on. detail: as in nack.

  cancel @49 (topic :Text, dedupId :Data, key :Data, partition :Int32 = -1) -> (outcome :CancelOutcome, error :Common.Error);
  # Ends the unfinished record with this id and key (null: none), and frees the id. partition: the one that its produce has
  # named, or -1. It needs the grant to produce, and a topic with dedupUntilDone; others refuse (detail "not_until_done").
  # A record that was answered `accepted` may not be there yet. Children keep their copies.

  purgeTopicAndIds @50 (name :Text, dryRun :Bool = false) -> (records :UInt64, unreached :List(Unreached), error :Common.Error);
  # As purgeTopic, and the dedup ids of all earlier records stop counting.

  redriveJob @51 (topic :Text, partition :UInt32, offset :UInt64) -> (to :Text, error :Common.Error);
  # Sends one record of a dead-letter topic back to the topic that it came from, which is answered. It is stored there
  # first and then acked here, so after unknownOutcome it may be in both. It needs the grants to consume here and to
  # produce there. refused: it is done, in flight, or names no topic whose dead letters come here.

  findJobs @52 (topic :Text, search :Text, newest :Bool = false, state :JobState, anyState :Bool = true,
                partition :Int32 = -1, pageToken :Text, maxRecords :UInt32 = 100)
      -> (jobs :List(Job), nextPageToken :Text, scanned :UInt64, unreached :List(Unreached), error :Common.Error,
          skipped :UInt64);
  # The unfinished records by partition and offset, of all states unless anyState is false. A page has at most 1000, and about
  # 4 MiB. search: only jobs with this text (at most 1024 bytes, in any letter case) in their value, key, reason or producer's
  # headers; empty: all. newest: by falling time, of a dead letter's death or else of the record, and within a partition by
  # falling offset. A call looks at a bounded number of jobs, which is `scanned`, so a page may be empty: go on with nextPageToken
  # and the same arguments until it is empty. skipped: the jobs that this page leaves out because their records are damaged.
  planEvenOut @53 (hasBegun :Bool = false) -> (plan :EvenOut, error :Common.Error);
  # The moves that would even out the nodes' load; it starts none. Start the plan's steps with moveTo, and ask again with
  # hasBegun until there are no more. Without hasBegun, a plan that would gain little is empty. Refused during a pause, and
  # while a member is dead or draining.
  decommissionNodes @54 (nodes :List(Text), cancel :Bool = false, dryRun :Bool = false)
      -> (steps :List(PlanStep), notes :List(Text), error :Common.Error, blocked :List(Text),
          later :List(PlanStep), totalSteps :UInt64, totalBytes :UInt64, facts :List(Fact));
  # Drains and removes all of the nodes or none, and answers as plan does. cancel: stops their drains. dryRun: only plans.
  # blocked: what keeps it from ending until somebody does something about it, a sentence each.
  finalizeUpgrade @55 () -> (oldestRelease :Text, error :Common.Error);
  # Ends the time in which nodes can go back to an earlier release, for good. Repeating it is harmless.
  # Refused until all members are alive and of the same release.

  setSchedule @56 (topic :Text, name :Text, job :Common.Record, cron :Text, zone :Text, everyMs :UInt64, maxLateMs :UInt64)
      -> (schedule :Schedule, error :Common.Error);
  # Creates or replaces a schedule, which stores job at the times of cron (five fields) in zone (empty: UTC), or else at the
  # multiples of everyMs (at least 1000). maxLateMs: a later run is skipped; 0: none is too late. The job has at most 4 KiB,
  # and no times. Repeating the call is harmless: a pause stays, and with the same timing so does the next run. It needs the
  # rights to alter the topic and to produce.
  deleteSchedule @57 (topic :Text, name :Text) -> (schedule :Schedule, error :Common.Error);
  # Answers the schedule as it was. Refused with the detail "unknown_schedule" if there is none.
  pauseSchedule @58 (topic :Text, name :Text, paused :Bool = true) -> (schedule :Schedule, error :Common.Error);
  # Pauses or resumes a schedule. Resuming catches nothing up. Refused as deleteSchedule.
  listSchedules @59 (topic :Text) -> (schedules :List(Schedule), error :Common.Error);
  # By name. With an empty topic, those of all topics that the caller may see, by topic.

  listKeys @60 (topic :Text, maxKeys :UInt32 = 20)
      -> (keys :List(KeyJobs), unindexed :UInt64, unreached :List(Unreached), error :Common.Error);
  # The keys with the most jobs, the largest first; 1 to 100, and fewer if they take more than 4 MiB. unindexed: the jobs
  # that count for no key, because their owner has not indexed them. This and the next need a fair, ordered or replacing
  # topic.
  purgeKey @61 (topic :Text, key :Data, dryRun :Bool = false)
      -> (records :UInt64, unreached :List(Unreached), error :Common.Error, idsStillCount :Bool, remaining :UInt64);
  # As purgeTopic, for the records with this key, which must not be empty. It answers after 3 s. If remaining is not 0, the
  # purge goes on, and has at most so many records left to look through. A repeat waits for the same purge, and also ends
  # the key's newer jobs. records counts those that no earlier call was told of.

  alterAndGrowTopic @62 (name :Text, settings :TopicSettings, change :List(Setting), partitions :UInt32,
                         acceptLoss :Bool = false)
      -> (topic :Topic, error :Common.Error);
  # As alterTopic, and the topic has so many partitions afterwards; with an empty change it only grows. Keys then hash over
  # all of them, and stored records stay where they are. Both changes are checked first, so a refusal of one leaves the other undone.
}

struct KeyJobs {
  # The jobs of one key in one partition.
  key @0 :Data;             # null: the records without a key
  partition @1 :UInt32;
  ready @2 :UInt64;         # also those that wait for their key
  inFlight @3 :UInt64;
  delayed @4 :UInt64;
  oldestReadyMs @5 :UInt64; # the age of the first ready job; 0: none is ready
}

struct Schedule {
  # Times are in ms since the Unix epoch, and 0 is none.
  name @0 :Text;
  cron @1 :Text;           # empty with everyMs, as is zone
  zone @2 :Text;
  everyMs @3 :UInt64;
  maxLateMs @4 :UInt64;
  paused @5 :Bool;
  user @6 :Text;           # who has set it; each run needs this user's grant to produce
  job @7 :Common.Record;   # null for a caller who may not consume the topic
  nextRunsMs @8 :List(UInt64);  # the next three times; none while it is paused
  pendingRunMs @9 :UInt64; # a run that is due, and not stored yet
  lastRunMs @10 :UInt64;   # the latest run that was stored
  runs @11 :UInt64;        # runs that were stored, or dropped by their dedup id
  skipped @12 :UInt64;     # times that were missed, or whose run was given up
  problem @13 :Text;       # for people: why the pending run fails, or why the next will
  topic @14 :Text;
}

enum CancelOutcome {
  notFound @0;             # no unfinished record has the id
  waiting @1;              # cancelled while it waited
  running @2;              # cancelled while a consumer held it: the lease is lost, as its next extension tells
}

struct Unreached {
  node @0 :Text;
  reason @1 :Text;         # for people
}

struct Consumer {
  name @0 :Text;           # empty: it gave none. All three are empty if no node that answers has seen it call
  user @1 :Text;
  address @2 :Text;
  held @3 :UInt64;
  oldestLeaseMs @4 :UInt64;
  oldestPartition @5 :UInt32;  # the record of that lease
  oldestOffset @6 :UInt64;
  acksPerS @7 :Float64;    # over the last 5 to 10 s
  idleMs @8 :UInt64;       # since its last call
}

enum JobState {
  waiting @0;              # due, or on its way to the dead-letter topic
  inFlight @1;
  delayed @2;              # waits for a retry, or for its own due time
}

enum JobAction {
  giveBack @0;             # a leased record, or one that waits for a retry, is due now; its lease ends and does not count
  deadLetter @1;           # it goes to the topic's dead-letter topic
  discard @2;              # it is acked
}

struct Job {
  partition @0 :UInt32;
  offset @1 :UInt64;
  record @2 :Common.Record;
  deliveries @3 :UInt32;
  heldMs @4 :UInt64;       # in flight: how long it has been held
  dueInMs @5 :UInt64;      # until its lease ends, or until it is due
  consumer @6 :Text;       # in flight: its holder, as in Consumer
  user @7 :Text;
  address @8 :Text;
  reason @9 :Text;         # why its last delivery failed, as its consumer said; absent: none
  reasonLost @10 :Bool;    # there was a reason, and its owner had no room to keep it
  detail @11 :Text;        # as in nack; absent: none. A dead letter's reason and detail are those of its headers
  state @12 :JobState;
}

struct Touch {
  topic @0 :Text;
  relation @1 :Text;       # itself | parent | child | dead_letter | dead_letter_source
  records @2 :UInt64;      # itself, dead_letter: unacked; parent, child: not received; dead_letter_source: exhausted
  exact @3 :Bool;          # every owner answered; otherwise records is a lower bound
  note @4 :Text;           # what happens, for people
}

interface Backup {
  finish @0 () -> (records :UInt64, bytes :UInt64, damaged :List(Text), error :Common.Error, warning :Text);
  # Cuts the ingress WALs, copies and verifies. For a cluster, call it after all nodes have answered cutLogs. Without that
  # call it cuts the logs too, and a cluster's backup may lack records. warning: says so, or why the directory may not last.

  cutLogs @1 (wholeCluster :Bool) -> (error :Common.Error);
  # Cuts every partition's log at its durable end. For a cluster, call it after all nodes have begun, and with wholeCluster,
  # so that finish fails if a partition has moved between any two nodes.
}

struct User {
  name @0 :Text;
  login @1 :Text;            # password | token | certificate
  grants @2 :List(Text);
  createdMs @3 :UInt64;
  updatedMs @4 :UInt64;
  quotaPartitions @5 :UInt32;  # 0: none
}

interface Receipt {
  # Proof that the answer of a consume call arrived. A client has nothing to do: the capability is
  # released with the answer that brought it. When the connection ends before that, nobody has the
  # records, and the node gives their leases back at once. The first such delivery of a record does not count.
}

enum NodeCondition {
  # Whether a node can store records at the moment.
  unreported @0;           # the answer has no condition
  ready @1;
  notServing @2;           # it is starting or stopping
  diskFull @3;
  diskStalled @4;          # a write waits, and none has ended for a second
}

struct NodeInfo {
  id @0 :Text;
  version @1 :Text;
  shards @2 :UInt32;
  maxRecordBytes @3 :UInt32;
  maxBatchBytes @4 :UInt32;
  maxBatchRecords @5 :UInt32;
  incarnation @6 :UInt64;
}

struct ProduceResult {
  union {
    committed :group {
      partition @0 :UInt32;
      offset @1 :UInt64;
      duplicate @4 :Bool;  # a repeat of the record at that offset; nothing was appended
    }
    accepted @2 :Void;     # durable here; will be delivered to its partition's owner
    error @3 :Common.Error;
  }
}

struct Lease {
  partition @0 :UInt32;
  offset @1 :UInt64;
  nonce @2 :UInt64;
}

struct Delivery {
  lease @0 :Lease;
  record @1 :Common.Record;
  deliveries @2 :UInt32;   # how many times it has been delivered, this one included
  topicId @3 :UInt64;
  alone @4 :Bool;          # its consumers fell silent, so it may be what kills them. It is the only record of its
                           # answer: run it while holding no other lease, and only it becomes a dead letter
  firstMs @5 :UInt64;      # in a queue of SQS: when it was first delivered; 0 if its owner does not know
}

struct LeaseResult {
  union {
    ok @0 :Void;
    error @1 :Common.Error;
  }
}

struct Replayed {
  offset @0 :UInt64;
  record @1 :Common.Record;
}

struct TopicSettings {
  visibilityMs @0 :UInt64;       # 0: default
  retentionMs @1 :UInt64;        # 0: keep all
  retentionBytes @2 :UInt64;     # 0: keep all
  maxRecordBytes @3 :UInt32;     # 0: default
  maxDeliveries @4 :UInt32;      # 0: no limit; a limit needs a deadLetter
  deadLetter @5 :Text;           # empty: none
  maxLeases @6 :UInt32;          # records of a partition that consumers hold at a time; 0: default
  maxAckedAhead @7 :UInt32;      # accepted, and without effect
  retryBackoff @8 :Text;         # as in "1s..10m": the first and the longest wait for a retry; empty: none
  quotaBytes @9 :UInt64;         # produce is refused once the topic holds so much; 0: none. Needs admin on *
  dedupWindowMs @10 :UInt64;     # how long a dedup id counts: 1 s to 24 h; 0: default (5 min)
  ordered @11 :Bool;             # each key's records are delivered in order, one at a time. Only at creation
  deleteAcked @12 :Bool;         # records are deleted once they are acked and every child has them
  feedOnly @13 :Bool;            # consume is refused, and a record counts as acked once every child has it
  paused @14 :Bool;              # nothing is delivered; see pauseTopic
  dedupUntilDone @15 :Bool;      # a dedup id counts while its record is unfinished, whatever the window; see cancel. The topic cannot grow
  maxRate @16 :Text;             # most deliveries, as in "100/s", "5/min" or "2/h"; empty or "off": no limit. Each of N partitions has 1/N of it.
  replaceWaiting @17 :Bool;      # a record replaces the waiting job of its key. Only at creation; it implies ordered
  fair @18 :Bool;                # the keys take turns
  keyMaxLeases @19 :UInt32;      # leases of one key, 1 to 1024; 0: no limit. Keys then take turns, and the topic cannot grow
}

enum Setting {
  # Names of the fields of TopicSettings, for alterTopic.
  visibilityMs @0;
  retentionMs @1;
  retentionBytes @2;
  maxRecordBytes @3;
  maxDeliveries @4;
  deadLetter @5;
  maxLeases @6;
  maxAckedAhead @7;
  retryBackoff @8;
  quotaBytes @9;
  dedupWindowMs @10;
  ordered @11;
  deleteAcked @12;
  feedOnly @13;
  paused @14;
  dedupUntilDone @15;
  maxRate @16;
  replaceWaiting @17;
  fair @18;
  keyMaxLeases @19;
}

struct Topic {
  id @0 :UInt64;
  name @1 :Text;
  parent @2 :Text;
  settings @3 :TopicSettings;
  partitions @4 :List(PartitionInfo);
  attached @5 :Bool;       # the parent feeds it; otherwise that one counts for placement only
  delayMs @6 :UInt64;      # of an attached topic; 0: none
  children @7 :List(Child);
  deadLetterMissing @8 :Bool;        # settings.deadLetter names no topic, so exhausted records wait in their partitions
  deadLetterSources @9 :List(Text);  # the topics whose dead-letter topic it is; locate leaves them out
  atQuota @10 :Bool;                 # it holds settings.quotaBytes, so produce is refused
  warnings @11 :List(Text);          # settings that do less than they promise, and copies on their original's node; a sentence each
  failures @12 :UInt64;              # nacks, rejects and expired leases, since the owners that answered opened its partitions
  undispatched @13 :UInt64;          # confirmed records that wait in the ingress WALs of the nodes that answered
}

struct Attach {
  parent @0 :Text;
  delayMs @1 :UInt64;      # 0, or 1 s to 365 days
  fromStart @2 :Bool;      # the child also gets what the parent still holds
}

struct Attached {
  topic @0 :Topic;         # the child
  epoch @1 :UInt64;        # identity of this attachment
  begins @2 :List(UInt64); # first offset in each partition of the parent; empty with fromStart
  unanswered @3 :List(UInt64);  # partitions whose owners did not answer: they begin a minute before the attach
}

struct Child {
  id @0 :UInt64;
  name @1 :Text;
  epoch @2 :UInt64;
  delayMs @3 :UInt64;
  owedSinceMs @4 :UInt64;  # it is owed no record that was stored before this time
  lagRecords @5 :UInt64;   # not received yet, due or not
  lagBytes @6 :UInt64;     # an estimate
  lagMs @7 :UInt64;        # how long the oldest has been due
  droppedRecords @8 :UInt64;  # taken by retention or damage first, since the parent's logs were opened
  lagComplete @9 :Bool;    # every owner answered; otherwise the figures are lower bounds
  notDueRecords @10 :UInt64;  # of lagRecords, those whose delay is not over
}

struct PartitionInfo {
  index @0 :UInt32;
  owner @1 :Text;
  epoch @2 :UInt64;
  target @3 :Text;         # empty when stable
  moveId @4 :UInt64;
  handoffId @5 :UInt64;    # 0: none
  start @6 :UInt64;        # the next five: 0 where the answering node could not ask the owner
  hwm @7 :UInt64;
  frontier @8 :UInt64;
  bytes @9 :UInt64;
  known @10 :Bool;         # whether they were asked
  backlog @11 :Common.Backlog;
  failure @12 :Text;         # why its owner cannot open, write or read it; empty when it can
  expiring @13 :Common.Expiring;
  segments @14 :UInt64;
}

struct Member {
  id @0 :Text;
  addr @1 :Text;
  bulkAddr @2 :Text;
  httpAddr @3 :Text;
  status @4 :Text;         # alive | dead
  draining @5 :Bool;
  role @6 :Text;           # leader | voter | learner | none
  owned @7 :UInt32;
  inbound @8 :UInt32;
  outbound @9 :UInt32;
  shards @10 :UInt32;
  version @11 :Text;
  diskFreeBytes @12 :UInt64;
  diskUsedBytes @13 :UInt64;
  undispatched @14 :UInt64;   # records in its ingress WALs, as last reported; at the leader only
  held @15 :Text;          # what holds its removal back; empty when nothing does
  incarnation @16 :UInt64;
  untold @17 :Bool;        # it has reported nothing to the present leader yet: disk bytes and undispatched are not known
  failedPartitions @18 :UInt32;  # that it owns and cannot open, write or read, as last reported
  holds @19 :List(Hold);   # superseded by facts
  diskWarning @20 :Text;   # why its disk can lose records, a sentence; empty: no reason is known
  diskHung @21 :Bool;      # it is alive, but its disk ends no writes: it is not ready and refuses produce
  suspects @22 :List(Unreached);  # the living members that it routes around
  load @23 :Load;          # of the partitions that it owns; absent if the leader does not know it
  health @24 :Text;        # well | suspect | degraded | full | hung | unreachable | dead
  facts @25 :List(Fact);   # what holds its removal back, as in held
  finalizesManually @26 :Bool;  # it runs with NARAD_FINALIZE=manual
  firstRelease @27 :Text;  # the release that made its data directory, or 0.0.0 for one before 0.21.0; empty: not reported
}

struct Load {
  bytes @0 :UInt64;
  recordsPerHour @1 :UInt64;  # appended, on average over about five minutes
  writtenBytesPerS @2 :UInt64;  # likewise
  discountedBytes @3 :UInt64; # the part of bytes that is no load: the first 64 MiB of each partition that deletes acked jobs
}

struct Fact {
  # One note of a plan, or one obstacle to a node's removal. What its kind does not name is empty or 0.
  kind @0 :Kind;
  node @1 :Text;
  peer @2 :Text;
  count @3 :UInt64;
  needed @4 :UInt64;       # voters; for noRoom, the bytes of the largest partition
  roomBytes @5 :UInt64;    # for noRoom, the room on peer
  blocks @6 :Bool;         # the drain of node cannot end until an operator acts
  text @7 :Text;           # for people

  enum Kind {
    other @0;              # A kind that this release does not know.
    balanced @1;           # Nothing more has to move; count moves are running.
    skewed @2;             # The counts are equal, but node is far above its share of the load.
    paused @3;             # Rebalancing is paused.
    noReceiver @4;         # No member is alive and not draining.
    diskFull @5;           # node gets no partitions, because its disk is full or nearly so.
    diskHung @6;           # node gets no partitions, because its disk hangs.
    awaitsDisk @7;         # count partitions of node can go only to peer, whose disk hangs.
    dead @8;               # node is dead, and keeps its partitions.
    sourceDead @9;         # count moves wait for their source peer, which is dead.
    targetDead @10;        # A manual move waits for its target peer, which is dead.
    stuck @11;             # count moves from node to peer get no further.
    retargeting @12;       # As stuck, but the planner will choose another target.
    cancelled @13;         # A running move or its handoff is being taken back.
    atATime @14;           # Only count of the large moves can run at a time.
    waiting @15;           # count moves wait for running ones to end.
    awaitsJoins @16;       # count moves to new nodes wait a few seconds, in case more nodes join.
    unplanned @17;         # count more partitions have to move, and have no target yet.
    unlisted @18;          # count planned moves are not listed.
    noPlace @19;           # count partitions of node wait until other nodes have deleted their old copies.
    noRoom @20;            # count partitions of node fit nowhere; peer has the most room.
    sizesUnreported @21;   # count partitions of node wait until sizes and free space are reported.
    notMember @22;         # node is not a member.
    notDraining @23;       # node is not draining.
    owned @24;             # node owns count partitions.
    inbound @25;           # count partitions are moving to node.
    endedCopies @26;       # count old copies of node are not deleted yet.
    heldCopies @27;        # node reports count old copies on its disk.
    unreported @28;        # node has not reported what it holds.
    undispatched @29;      # node has yet to deliver count accepted records.
    ownerDead @30;         # count accepted records of node wait for their owner peer, which is dead.
    leader @31;            # node is the leader.
    learnerFirst @32;      # The learner peer must become a voter before node can leave.
    minVoters @33;         # Without node, count voters would be left, and needed must stay.
    otherDrains @34;       # As minVoters, but only together with the other drains.
    quorum @35;            # Without node, count living voters would be left, and a quorum is needed.
  }
}

struct Hold {
  kind @0 :Kind;
  count @1 :UInt64;        # the partitions, records, copies or voters that it is about; 0 if it counts none

  enum Kind {
    other @0;
    noReceiver @1;         # no other member can take partitions
    minVoters @2;          # too few voters would be left
  }
}

struct Move {
  topic @0 :Text;
  partition @1 :UInt32;
  source @2 :Text;
  target @3 :Text;
  moveId @4 :UInt64;
  phase @5 :Text;          # waiting open catch_up begin_handoff freeze finalize install flip
                           # flip_unknown roll_back serve done failed.
                           # flip_unknown: the answer to the flip was lost, the metadata is being asked.
                           # roll_back: the flip was refused for good, the copy goes back into staging.
  bytesDone @6 :UInt64;
  bytesLeft @7 :UInt64;
  bytesPerS @8 :UInt64;    # B of the latest seconds while it catches up, else of all its copying; 0: none yet
  writeBytesPerS @9 :UInt64;  # W of the source
  passes @10 :UInt32;
  converged @11 :Bool;
  elapsedMs @12 :UInt64;
  freezeUs @13 :UInt64;
  split @14 :FreezeSplit;
  lastError @15 :Text;
  handoffId @16 :UInt64;
  outcome @17 :Text;       # finished moves: flipped | promoted | superseded | cancelled | no_room.
                           # promoted: the source was dead, and the copy took its place.
                           # cancelled: the topic is gone.
  tails @18 :List(UInt64); # bytes left at the end of each pass
  manual @19 :Bool;
  frozenForUs @20 :UInt64; # while the source is frozen: since it was asked to freeze; else 0
  damagedRecords @21 :UInt64;  # that the source's disk has lost; the rest moves
  damage @22 :Text;          # the segments and offsets, for people; empty: none
  bottleneck @23 :Text;    # what took the most time, in a running copy's latest seconds or in all of a finished one:
                           # throttle source_disk link target_disk processor; more may come.
                           # Empty: the copy was too short, or the move is not copying now.
  copyTimes @24 :CopyTimes;  # since the move began; absent, so all 0, if nothing was measured
  readyUs @25 :UInt64;     # from the end of the freeze until the new owner had its leases, dedup ids and keys.
                           # 0: it is not ready yet, or could not read them.
  rereadBytes @26 :UInt64; # of the records that the new owner has read from its disk for those ids and keys
  waitsFor @27 :Text;      # "topic/partition" of the move that has precedence at the target, while this one waits for it
  endedAtMs @28 :UInt64;   # since 1970, by the target's clock; 0 while it runs, and from a target of 0.21.0
}

struct CopyTimes {
  # Where a copy's time went, in microseconds. Time with nothing to copy is in no part.
  throttleUs @0 :UInt64;      # of either node
  sourceDiskUs @1 :UInt64;
  linkUs @2 :UInt64;
  targetDiskUs @3 :UInt64;
  processorUs @4 :UInt64;     # at either node, with the waits for a core
  sourceOrLinkUs @5 :UInt64;  # retired: 0
}

struct FreezeSplit {
  # Parts of one freeze, in microseconds.
  settleUs @0 :UInt64;
  drainUs @1 :UInt64;
  persistUs @2 :UInt64;
  installUs @3 :UInt64;    # retired: 0
  flipUs @4 :UInt64;
  takeoverUs @5 :UInt64;
}

struct PlanStep {
  topic @0 :Text;
  partition @1 :UInt32;
  from @2 :Text;
  to @3 :Text;
  reason @4 :Text;
  bytes @5 :UInt64;        # size of the partition as its owner last reported
}

struct EvenOut {
  steps @0 :List(PlanStep);   # moves to start now
  later @1 :List(PlanStep);   # moves that are expected to follow, the leader's own included
  nodes @2 :List(NodeOutlook);
  partial @3 :Bool;           # more moves may follow than one plan can find
  notes @4 :List(Text);       # about nodes that moves cannot relieve
  waitsFor @5 :Text;          # why there is no plan yet, such as running moves; empty if there is one
}

struct NodeOutlook {
  node @0 :Text;
  fair @1 :Load;
  now @2 :Load;
  after @3 :Load;
}

struct Loss {
  # What giving up a dead node loses.
  partitions @0 :List(LostPartition);
  inbound @1 :UInt32;      # moves to it that are cancelled
  undispatched @2 :UInt64; # accepted records in its ingress WALs, as it last reported
  told @3 :Bool;           # whether it has reported to this leader
  notes @4 :List(Text);    # what speaks against it now, and what to do first
  copies @5 :List(LostCopy); # old copies on its disk that were not salvaged and reclaimed yet
  deaths @6 :UInt64;       # how many times it has been marked dead
}

struct LostCopy {
  # A copy of an ended epoch. Its records from `from` on may be on that disk only.
  topic @0 :Text;
  partition @1 :UInt32;
  epoch @2 :UInt64;        # the one that ended
  end @3 :Text;            # completed | promoted | forgotten
  from @4 :UInt64;         # completed: the offset up to which all went along; promoted: the one up to which
                           # the owner had reported its records; forgotten: 0, all that was not acknowledged
}

struct LostPartition {
  topic @0 :Text;
  partition @1 :UInt32;
  epoch @2 :UInt64;
  bytes @3 :UInt64;        # as last reported; 0: unknown, unless bytesTold
  target @4 :Text;         # where a copy of it is under way, which is then salvaged; else empty
  bytesTold @5 :Bool;      # its size was reported to the present leader
}
