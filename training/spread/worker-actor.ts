import { moduleUrl, processActor } from '../../actors/index.ts'
import type { WorkerCalls, WorkerInit } from '../../jobs/index.ts'
import type { NodePython } from '../../jobs/python/index.ts'
import type { EndpointSettings } from '../trainer/network/endpoint.ts'

export interface SpreadInit extends WorkerInit, EndpointSettings {
  python: NodePython
  /** The UUID of the worker's GPU. */
  gpu: string | undefined
}

export type SpreadCalls = WorkerCalls & {
  /** Returns where the script's link can connect, or null if the worker is starting or only reserves the script's device. */
  describe(argument: null): { trainer: string; endpoints: string[] } | null
}

export const SpreadWorker = processActor<SpreadCalls>('spread-worker', {
  process: moduleUrl(import.meta.url, './worker'),
  restart: { intensity: 5, window: 60_000, backoff: 100 }
})
