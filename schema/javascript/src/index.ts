export { BulkError, NaradError, Postpone, Reject, Retry, UnknownOutcomeError } from "./errors.js";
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
  Schedule,
  ScheduleOptions,
  TopicSettings,
  Topics,
  Unreached,
  WorkerOptions,
} from "./types.js";
export { Worker } from "./worker/worker.js";
