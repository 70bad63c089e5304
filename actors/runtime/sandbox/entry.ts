/**
 * The process of a deployed bundle: started by a node under Node's permission model, spoken with over a pipe. `assets.ts` makes one
 * file of it and of what it imports, so that it needs to read nothing else of the package.
 */
import { Socket } from 'node:net'
import process from 'node:process'
import { format } from 'node:util'
import { type IpcMessage, IpcPeer } from '../process/index.ts'
import { denialExplainer } from './denials.ts'
import { framedPort } from './frames.ts'
import { harden, withoutSockets } from './harden.ts'
import { Hosted } from './hosted.ts'
import type { LogRequest, SandboxInit } from './messages.ts'

const end = harden()
const pipe = new Socket({ fd: 3, readable: true, writable: true })
pipe.on('error', end)
pipe.on('close', end)
const port = framedPort(pipe, end)
const { promise: hosted, resolve, reject } = Promise.withResolvers<Hosted>()
hosted.catch(() => {})
// What the node brings, kept states among it, is the supervisor's to bound.
const peer = new IpcPeer(port, async call => (await hosted).serve(call.method, call.argument), Number.POSITIVE_INFINITY)
port.listen(message => (message.type === 'init' ? void load(message) : peer.receive(message)))

async function load({ self, argument }: Extract<IpcMessage, { type: 'init' }>): Promise<void> {
  const { bundle, network, names } = argument as SandboxInit
  const explain = denialExplainer({ names, network })
  process.on('uncaughtExceptionMonitor', explain)
  try {
    if (!network) withoutSockets(pipe)
    const module = (await import(bundle)) as Record<string, unknown>
    const actors = new Hosted(module, peer, self, explain)
    const say =
      (level: LogRequest['level']) =>
      (first: unknown, ...more: unknown[]) => {
        for (const value of [first, ...more]) explain(value)
        actors.log(level, format(first, ...more))
      }
    Object.assign(console, { debug: say('debug'), log: say('info'), info: say('info'), warn: say('warn'), error: say('error') })
    // A promise that nobody waited for is one actor's mistake, and not the end of all that live here.
    process.on('unhandledRejection', error => console.error('a rejection that nobody handles:', error))
    resolve(actors)
    peer.send({ type: 'ready' })
  } catch (error) {
    explain(error)
    reject(error)
    process.stderr.write(`Error: ${error instanceof Error ? error.message.split('\n')[0] : error}\n`, () => process.exit(1))
  }
}
