import type { CollectiveBackend } from '../../../collectives/collective.ts'
import type { NativeBackend, NativeBackendInit, NativeObserver } from '../../../collectives/native/allreduce.ts'
import type { ComputeOptions } from '../../run/run.ts'
import type { SessionInit } from '../../session/session.ts'
import type { BatchSlice } from '../batch-slices.ts'
import type { Generation } from '../generations-core.ts'
import type { Plan } from './plan-core.ts'

/** Carries out the sums of a generation's plan. Without any of these fields, the strategy's transfers go over the channels. */
export interface Exchange {
  /** It runs the strategy's allreduce. */
  backend?: CollectiveBackend & { readonly lastBucket?: number | undefined }
  /** Whether the gradients may stay on the device, because nothing on the host sums them. */
  leavesGradients: boolean
  /** Returns what the forward and backward pass of a slice has to do for the exchange. */
  passOptions?(slice: BatchSlice): ComputeOptions
  /** Sums the gradients among the trainers that are one worker of the strategy. It returns false if the generation ends instead. */
  sumWithinWorker?(step: number): Promise<boolean>
}

/** What each kind of exchange is opened with. All ranks must open theirs together. */
export interface ExchangeInit extends SessionInit {
  generation: Generation
  plan: Plan
  observer: NativeObserver
  /** Returns a backend that stops with the generation. By default, it sums the gradients of all ranks. */
  createNative(changes?: Partial<NativeBackendInit>): NativeBackend
}
