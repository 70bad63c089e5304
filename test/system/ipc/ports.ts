import type { Message, Port } from '../../../system/ipc/index.ts'

/** Returns the two ends of a pipe in this thread. Messages that are sent together arrive together. */
export function portPair(): [Port, Port] {
  const listeners: ((message: Message) => void)[] = []
  const end = (own: number): Port => {
    const sent: Message[] = []
    const arrive = () => {
      for (const message of sent.splice(0)) listeners[1 - own]!(message)
    }
    return {
      send: message => void (sent.push(message) === 1 && setImmediate(arrive)),
      listen(receive) {
        listeners[own] = receive
      }
    }
  }
  return [end(0), end(1)]
}
