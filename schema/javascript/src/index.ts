export { BulkError, NaradError, Postpone, Reject, Retry, UnknownOutcomeError } from "./errors.js";
export { Queue } from "./queue.js";
export type {
  Added,
  BulkJob,
  ConnectionOptions,
  Handler,
  Job,
  JobOptions,
  QueueOptions,
  Schedule,
  ScheduleOptions,
  TopicSettings,
  Topics,
  WorkerOptions,
} from "./types.js";
export { Worker } from "./worker/worker.js";
