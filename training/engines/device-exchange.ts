/** What an engine offers so that trainers can sum their gradients on their devices. See docs/internals/allreduce.md. */

/** The trainers that form a group for one generation. */
export interface DeviceGroupInit {
  /** An existing folder that no other group has used. The members of one node share it, and find each other through files in it. */
  folder: string
  /** For a group that spans nodes: what {@link DeviceExchange.invite} has returned to rank 0. */
  invitation?: string | undefined
  rank: number
  /** The number of members, which is at least 2. */
  size: number
  /** A short vector, of the same length on all members, which the new group must sum on its devices. */
  known: number[]
  /** How long the engine should wait for the other members before it rejects, if it can limit that. */
  timeoutMs: number
}

/** The floats [start, end) of the gradients. */
export type Bucket = [start: number, end: number]

/** What a member adds to a sum. */
export interface Contribution {
  /** Set if this member had no samples in the step. It then adds zeros, whatever its device holds. */
  empty: boolean
  /** Those of {@link DeviceExchange.buckets} that are to be summed, one after the other. It is absent if the engine has none. */
  buckets?: Bucket[]
  /** With `buckets`: whether they complete the sum. Only then does `reduceScatter` copy the slice. */
  isLast?: boolean
  /** With `buckets`: whether each of them is divided among the members, and copied at once. Otherwise all floats are divided. */
  dividesBuckets?: boolean
  /** Set if the step is still running, so that the call must not wait for its turn. */
  isComputing?: boolean
}

/**
 * Collectives over the gradients that a step with `keepGradients` has left on the device. They cover the floats of the `parameters` arena,
 * which include the running statistics. The trainer sums the four numbers after them. Once the sum is complete, the trainer calls
 * `resident.update` with `gradients: 'device'`.
 *
 * Calls take effect in order with the engine's other calls, and resolve when the device has finished. They may block the engine, but not
 * the trainer's thread. The trainer makes a call only when all members have agreed to make it. Within a node, it restarts if a call hangs
 * or if a collective rejects, so an engine needs no recovery of its own.
 */
export interface DeviceExchange {
  /**
   * Set this to have the gradients summed during the backward pass. The buckets cover all floats, in the order in which they are completed,
   * and must be the same on all members. A step with `keepGradients` calls `onReady` with the start of each bucket that is final on the
   * device, up to the one that starts at 0. It may take them all back by calling `onReady` with the end of the first bucket, and the
   * next generation then repeats the step. The trainer reads this only after `probe`.
   */
  readonly buckets?: Bucket[] | undefined
  /**
   * Resolves to the name of the library, `nccl` or `gloo`, when the engine has finished its earlier calls. It involves no other trainer.
   *
   * @throws an error that says why the engine cannot join a group, which the trainer reports before it exchanges on the host
   */
  probe(): Promise<string>
  /** Joins a group, and resolves to the members' sum of `known`. If it rejects or the sum is wrong, the trainer exchanges on the host. */
  open(group: DeviceGroupInit): Promise<number[]>
  /** Replaces the gradients on the device with the members' sum. It is used if the group has all ranks, and copies nothing to the host. */
  allreduce(contribution: Contribution): Promise<void>
  /** Sums the gradients, and copies this member's `deviceSlice` of the sum to the same place in the `gradients` arena. */
  reduceScatter(contribution: Contribution): Promise<void>
  /**
   * Starts to copy this member's slice of a divided bucket from the `gradients` arena to the device, also while the step still runs. It
   * involves no other member. `allGather` then leaves out that copy, and reports its failure.
   */
  upload?(bucket: Bucket): void
  /**
   * Copies this member's slice from the `gradients` arena to the device, and gives every member all slices there.
   *
   * @param divided - the buckets, if the step has divided each of them
   */
  allGather(divided?: Bucket[]): Promise<void>
  /** Prepares a group that spans nodes, and returns the text with which its members find each other on the trusted network. */
  invite?(): Promise<string>
  /**
   * Makes the pending call of a group that spans nodes reject, without waiting for its turn. The parameters and the optimizer's state must
   * stay as they are. An engine that has `invite` must have this too.
   */
  abort?(): void
  /** Leaves the group without waiting for its members, which may have died. It does nothing if there is no group. */
  close(): Promise<void>
}

/** The name of one of the exchange's methods. */
export type DeviceCall = Exclude<keyof DeviceExchange, 'buckets' | 'upload'>
