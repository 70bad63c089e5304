// The node's ping waits behind all the work that a sandbox process already has, so many short turns would look like one endless turn.
import { createHook, executionAsyncResource } from 'node:async_hooks'
import type { Socket } from 'node:net'
import type { Message, Port } from '../../system/ipc/index.ts'
import type { ActorCall } from '../process/index.ts'

const REPORT_INTERVAL_MS = 50
/** Beyond this, messages wait in the node, where they do not count toward the memory limit. */
const MAX_READ_AHEAD_BYTES = 1024 * 1024
/** The callbacks of these resources start from the event loop. Promises and `nextTick` can run forever without returning to it. */
const EVENT_LOOP_TASK = /^(Timeout|Immediate|FSReq\w+|TCP|TLSWrap|Zlib|\w+Job)$/

/** Calls `report` now and then while the process keeps returning to its event loop. */
export function reportYields(report: () => void): void {
  let last = performance.now()
  const before = (): void => {
    if (performance.now() - last < REPORT_INTERVAL_MS || !EVENT_LOOP_TASK.test(executionAsyncResource().constructor?.name)) return
    last = performance.now()
    report()
  }
  createHook({ before, trackPromises: false }).enable()
}

/** Delivers each message in an iteration of the event loop of its own, so that timers run and replies leave between two turns. */
export function oneAtATime(port: Port, pipe: Socket): Port {
  return {
    send: message => port.send(message),
    listen(receive) {
      // Opening an actor has a time limit and depends on no earlier message, so it does not wait for turns.
      const opening: Message[] = []
      const others: Message[] = []
      let bytesDelivered = 0
      const deliver = (): void => {
        const message = opening.shift() ?? others.shift()!
        if (opening.length + others.length > 0) setImmediate(deliver)
        else {
          bytesDelivered = pipe.bytesRead
          if (pipe.isPaused()) pipe.resume()
        }
        receive(message)
      }
      port.listen(message => {
        const queue = message.type === 'call' && (message.argument as ActorCall).method === 'open' ? opening : others
        queue.push(message)
        if (pipe.bytesRead - bytesDelivered > MAX_READ_AHEAD_BYTES) pipe.pause()
        if (opening.length + others.length === 1) setImmediate(deliver)
      })
    }
  }
}
