import type { ChildProcess } from 'node:child_process'
import type { MessagePort, Worker } from 'node:worker_threads'
import type { Port } from './peer.ts'

/** Wraps a worker thread, or a message port such as the `parentPort` inside one. */
export function threadPort(end: Worker | MessagePort): Port {
  return {
    send: (message, transfer = []) => end.postMessage(message, transfer),
    listen: receive => void end.on('message', receive)
  }
}

/** Wraps Node's IPC channel to a forked process. Pass the `ChildProcess` in the parent, and `process` in the child. */
export function processPort(end: Pick<ChildProcess, 'send' | 'on' | 'connected'>): Port {
  return {
    send(message) {
      // A send fails only if the channel has closed, which both sides detect separately.
      if (end.connected) end.send(message, () => {})
    },
    listen: receive => void end.on('message', receive)
  }
}
