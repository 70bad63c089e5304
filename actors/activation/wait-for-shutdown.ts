import { orTimeout } from '../../common/index.ts'

/** How long an ending activation waits for its `run` loop, or for a turn whose caller is no longer waiting. */
const SHUTDOWN_TIMEOUT_MS = 5000

/** Waits for a limited time, so that code that never ends cannot block its node. @returns whether the promise resolved in time */
export async function waitForShutdown(promise: Promise<void> | undefined): Promise<boolean> {
  const resolved = Promise.resolve(promise).then(() => true)
  return await orTimeout(resolved, SHUTDOWN_TIMEOUT_MS, () => false)
}
