export {
  BulkError,
  GapError,
  NaradError,
  Postpone,
  Reject,
  Retry,
  UnknownOutcomeError,
} from "./errors.js";
export { Queue } from "./queue.js";
export type {
  Added,
  BulkJob,
  ConnectionOptions,
  Handler,
  Job,
  JobOptions,
  KeyJobs,
  Keys,
  QueueOptions,
  Replayed,
  ReplayOptions,
  Schedule,
  ScheduleOptions,
  TopicSettings,
  Topics,
  Unreached,
  WorkerOptions,
} from "./types.js";
export { Worker } from "./worker/worker.js";
