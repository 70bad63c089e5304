// The types of the HTTP API's requests and responses. docs/reference/http-api.md lists the routes.
// This file has only types, so a browser can use it.
// JSON has no NaN, so every metric that is not finite arrives as null, including the `loss` of a JobStatus.
import type { JobState, Role, SpeedVerdict } from '../node/service-types.ts'

export type { ActorStatus, DeploymentStatus, LogLine, ProcessStatus } from '../actors/index.ts'
export type {
  DeviceStatus,
  FabricStatus,
  JobEvent,
  JobFile,
  JobSpec,
  JobState,
  JobStatus,
  MachineUse,
  MemberStatus,
  NodeStatus,
  NodeUse,
  TrainerStatus
} from '../node/service-types.ts'

/** The body of every response whose status is not 200. */
export interface ErrorBody {
  error: { name: string; message: string }
}

/** The response of `GET /v1/server`. */
export interface ServerInfo {
  version: string
  /** In `runs` mode the server reads run folders. It has no mesh, actors or commands, and it cannot stop jobs. */
  mode: 'node' | 'runs'
  /** The name and the role of the request's token, if that is a named one. */
  user?: string
  role?: Role
}

/** The metrics that each trainer reports. `loss` is the training loss, and the times are means per step. */
export type TrainerMetric =
  'loss' | 'lr' | 'samplesPerSecond' | 'staleness' | 'computeMs' | 'exchangeMs' | 'updateMs' | 'dataWaitMs' | 'saveMs' | 'share'
/** The metrics on the test set. They belong to the job and not to a trainer. */
export type TestMetric = 'testLoss' | 'accuracy'
/** A value that a script has passed to `job.log`, or that a model's `compute_metrics` has returned. */
export type UserMetric = `metrics/${string}`
export type Metric = TrainerMetric | TestMetric | UserMetric

/** The query of `GET /v1/jobs/JOB/series`. */
export interface SeriesQuery {
  /** The metrics, separated by commas in the URL. @default all that the job has reported */
  metrics?: Metric[]
  /** The horizontal axis: the trainer's step, the job's samples, or the seconds since the job's first metrics. @default step */
  x?: 'step' | 'samples' | 'time'
  /** Whether to combine the trainers or to return one series for each. @default job */
  by?: 'job' | 'trainer'
  /** The most points per series, up to 10,000. @default 500 */
  points?: number
  /** The range of `x` to return, for zooming. Both ends are included. */
  from?: number
  to?: number
}

/** One curve. Its arrays have equal lengths, and `x` ascends. Each point summarizes the values in one interval of `x`. */
export interface Series {
  metric: Metric
  /** The trainer's id. It is absent if the series describes the whole job. */
  trainer?: string
  x: number[]
  /** The mean over the interval and the trainers. A job's `samplesPerSecond` is summed over its trainers. */
  y: (number | null)[]
  /** The extremes in the interval, so that a spike stays visible. */
  min: (number | null)[]
  max: (number | null)[]
}

/** The response of `GET /v1/jobs/JOB/series`. Metrics without values are left out. */
export interface SeriesResponse {
  series: Series[]
}

/** A trainer that has taken part in a job. */
export interface TrainerSummary {
  trainer: string
  /** The peer id of its node, or '' if the job's stored events do not name it. `NodeStatus.members` has the node's host name. */
  peer: string
  rank: number
  step: number
  /** Whether it belongs to the job's latest generation. */
  active: boolean
  /** When it last reported, in milliseconds since 1970. */
  time: number
  latest: Partial<Record<TrainerMetric, number | null>>
  /** The means over the whole job. */
  mean: Partial<Record<TrainerMetric, number>>
  /** The number of its channels that use each transport: `shm`, `rdma` or `stream`. */
  channels?: Record<string, number>
  /** The transport of its channel to each other trainer. Stored events may lack it. */
  links?: Record<string, string>
}

/** Something that happened to a job. */
export interface TimelineEntry {
  type: 'generation' | 'state' | 'paused' | 'resumed' | 'epoch' | 'checkpoint'
  /** The job's step at that moment. */
  step: number
  /** Milliseconds since 1970. For an event without a time of its own it is the time of the preceding metrics, if there are any. */
  time?: number
  /** A description for people. */
  text: string
  /** For `generation`: its number, its size, and the trainers that have joined and that have left or died since the previous one. */
  generation?: number
  trainers?: number
  joined?: string[]
  left?: string[]
  /** Whether those trainers were lost, have left in order, or some of each. */
  departure?: 'lost' | 'left' | 'mixed'
  /** For `state`: the new state. */
  state?: JobState
}

/** The result of a test job, with the keys of the `test` record that `mesh test --json` prints. */
export interface TestReport {
  loss?: number | null
  accuracy?: number
  /** `confusion[i][j]` counts the samples of class `i` that were predicted as class `j`. */
  confusion?: number[][]
  [metric: string]: unknown
}

/** The response of `GET /v1/jobs/JOB/summary`. */
export interface JobSummary {
  job: string
  /** The number of events read so far. The series, timeline and logs change only when it does. */
  events: number
  /** The number of damaged lines that were skipped in a run folder. */
  skipped: number
  /** Whether the server is still reading the job's history. */
  loading: boolean
  /** The metrics that have values. */
  metrics: Metric[]
  trainers: TrainerSummary[]
  /** The latest 2,000 entries, oldest first. Epochs and checkpoints are dropped before other entries. */
  timeline: TimelineEntry[]
  /** The last values that a script has logged. */
  values?: LoggedValue[]
  /** The latest verdict on the job's speed, with its sentence. */
  verdict?: SpeedVerdict & { message: string }
  /** It is present once a test job is done. */
  test?: TestReport
  /** Why `test` cannot be read, for example because the node that has the results is down. */
  testError?: string
}

/** The last value that a script has logged under a name. */
export interface LoggedValue {
  name: string
  value: number | null
  step: number
}

/** An element of the response of `GET /v1/values`. A job is absent until the server has read its events. */
export interface JobValues {
  job: string
  values: LoggedValue[]
}

export interface JobLogLine {
  level: 'debug' | 'info' | 'warn' | 'error'
  message: string
  /** The peer id of the node that wrote the line, or '' for a change of the job's trainers. */
  node: string
  host?: string
  /** The job's step and the time, as in {@link TimelineEntry}. */
  step: number
  time?: number
}

/** The response of `GET /v1/jobs/JOB/logs`. */
export interface JobLogs {
  /** The latest 2,000 lines, oldest first. */
  lines: JobLogLine[]
  /** The number of lines that the job has logged. */
  total: number
}

/** A connection between the trainers of two nodes, or of one node. `GET /v1/links` lists those of the running jobs. */
export interface Link {
  job: string
  /** The peer ids of the two nodes, with `from <= to`. */
  from: string
  to: string
  /** `shm`, `rdma` or `stream`. */
  transport: string
  /** The number of pairs of trainers that use it. */
  channels: number
}

/** The commands that `POST /v1/commands/NAME` runs. */
export type CommandName = 'train' | 'test' | 'predict' | 'features' | 'fetch' | 'export'

export type OptionValue = string | number | boolean | null | (string | number)[] | Record<string, string | number | boolean>

/** The body of `POST /v1/commands/NAME`. */
export interface CommandRequest {
  /** The positional arguments, such as the model of `predict`. */
  arguments?: string[]
  /**
   * The flags, named as `global-batch`, `global_batch` or `globalBatch`. `true` sets a flag that takes no value, `false` and null omit the
   * flag, an array repeats it, and an object repeats it with `key=value`.
   */
  options?: Record<string, OptionValue>
  /** The folder on the server that relative paths start from. @default the server's working directory */
  cwd?: string
  /** The client's environment variables. The option `env` copies from them, and a warning names those that a script reads in vain. */
  environment?: Record<string, string>
}

/** The response of `POST /v1/folders`: a temporary folder on the server, for the input and output of commands. */
export interface TemporaryFolder {
  id: string
  /** Its absolute path on the server. */
  path: string
}

/** The response of `PUT /v1/folders/ID/NAME`. */
export interface Upload {
  /** The file's absolute path on the server. */
  path: string
  bytes: number
}
