// The lines of JSON between a script and its link. python/gradmesh_engine/spread/host/link.py is the other side. Both come from one
// installation, so the messages have no version. A site is the calls of one module in one mode, such as training.

/** Stands for the script's own process where a trainer's id is expected. */
export const SCRIPT = ''

export interface PartTiming {
  trainer: string
  rows: number
  /** Its rows times its positions, if the parts have been trimmed to other lengths. */
  tokens?: number
  /** The time of the computation, and the rest of the time until the script had the result. */
  seconds: number
  extraSeconds: number
}

export type Report =
  /** `gpu` is the UUID of the GPU on which the module is, without a prefix. */
  | { type: 'site'; site: number; name: string; trains: boolean; gpu: string | null }
  /** `seconds` lasts from the first of these calls to the one after them, and is null if there is none. */
  | {
      type: 'calls'
      site: number
      calls: number
      /** The calls from one update of the weights to the next, as far as they are known. */
      callsPerStep: number
      isDivided: boolean
      isRefused: boolean
      seconds: number | null
      forwardSeconds: number | null
      /** The time that the script has spent in gradmesh's calls so far, with their forward passes and the trials that they have awaited. */
      ownSeconds?: number
      /** That of the operators outside of these calls which have run where their rows are, such as a loss. */
      rowSeconds?: number
    }
  /** A trainer has computed such a call for the first time, for which it has received `bytes` in `seconds`. */
  | { type: 'ready'; site: number; trainer: string; bytes: number; seconds: number; trainedBytes: number }
  | { type: 'pass'; site: number; direction: 'forward' | 'backward'; parts: PartTiming[]; normalizes?: boolean }
  /** Another thread than the main one trains a module. */
  | { type: 'threads' }

/** Asks for a connection between two trainers, which both then know by the number `edge`. */
export interface Pairing {
  type: 'pair'
  edge: number
  above: string
  below: string
}

export type FromScript =
  | Report
  | Pairing
  | { type: 'start'; socket: string; python: string }
  /** The script's process has printed a line of its own. */
  | { type: 'said'; text: string }
  | { type: 'end'; state: 'done' | 'failed' | 'stopped'; message: string }

export type Advice =
  | { type: 'say'; text: string }
  /** `isWanted` asks for a check of the calls. With `shares`, they are divided in these proportions. */
  | { type: 'plan'; site: number; isWanted: boolean; shares?: Record<string, number> }

/** `isWaitOver` says that some of the trainers that `--trainers` asks for will not come. */
export type ToScript =
  Advice | { type: 'state'; isSubmitted: boolean; isAlone: boolean; isWaitOver?: boolean; error?: string | undefined } | { type: 'bye' }
