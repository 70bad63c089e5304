/**
 * @packageDocumentation
 *
 * Calls between a process and its child processes or worker threads. Each side declares the calls that it answers and the notices that it
 * takes, and reaches the other side through a `Peer`. Both sides always run the same release, so the messages have no version.
 *
 * @example
 * interface Adder {
 *   calls: { add(terms: number[]): number }
 * }
 * // In the thread:
 * connectToParent<Side, Adder>({ calls: { add: terms => terms.reduce((a, b) => a + b) } })
 * // In its parent:
 * const thread = new ChildThread<Adder>(module, { name: 'the adder' })
 * console.log(await thread.call('add', [1, 2]))
 * await thread.stop()
 */
export { childArgs } from './child-args.ts'
export { ChildThread, connectToParent, ForkedProcess, ignoreGroupSignals } from './children.ts'
export { endStartup, saveCompiledCode } from './compiled-code.ts'
export { type CallOptions, type Handlers, type IncomingCall, type Limits, type Message, Peer, type Port, type Side } from './peer.ts'
export { processPort, threadPort } from './ports.ts'
