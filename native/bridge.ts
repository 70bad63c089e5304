import type { Socket } from 'node:net'
import { coreClass } from './addon.ts'
import { type ConnectionTraffic, descriptorOf, REKEY_PIECES, type RingsHandle } from './tcp-allreduce.ts'

/** A TCP connection on which nothing has been read or written since its handshake, with two keys that are used for nothing else. */
export interface SealedConnection {
  socket: Socket
  sendingKey: Uint8Array
  receivingKey: Uint8Array
}

/**
 * Carries the bytes between a local socket and a peer's bridge, in both directions and on a native thread. It reaches the peer as the
 * native allreduce does. Up to 64 MiB arrive while the local process does not read. It does not keep the process alive.
 */
export interface Bridge {
  /** Returns whether the local process has written anything since the last call, or could not because the peer takes nothing. */
  wasActive(): boolean
  /** Returns what the peer has acknowledged. */
  traffic(): Omit<ConnectionTraffic, 'peer'>
  /** Closes both sockets, and drops the bytes that it still holds. */
  close(): void
}

/** It gets the problem of the connection to the peer, which is empty if the local socket has closed or the bridge was closed. */
type OnEnd = (problem: string) => void

/** The class of native/src/core/bridge.cc, which exists only on Linux and only if the addon has its cipher. */
const Binding =
  coreClass<new (onEnd: OnEnd, local: number, ...peer: [RingsHandle] | [number, Uint8Array, Uint8Array, number]) => Bridge>('Bridge')

/** Whether {@link createBridge} works here. */
export const bridgesAvailable: boolean = Binding !== undefined

/**
 * Takes over the sockets. Their objects are destroyed, but the connections stay open until `close`.
 *
 * @param local - must be connected, and must not have read anything
 * @param peer - The owner of a link must watch it, because a bridge over failed rings only waits.
 * @throws if a socket is closed, or a system call fails
 */
export function createBridge(local: Socket, peer: SealedConnection | { rings: RingsHandle }, onEnd: OnEnd): Bridge {
  try {
    if ('rings' in peer) return new Binding!(onEnd, descriptorOf(local), peer.rings)
    return new Binding!(onEnd, descriptorOf(local), descriptorOf(peer.socket), peer.sendingKey, peer.receivingKey, REKEY_PIECES)
  } finally {
    local.destroy()
    if ('socket' in peer) peer.socket.destroy()
  }
}
