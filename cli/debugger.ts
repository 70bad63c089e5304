/** Lends this command's terminal to `breakpoint()` in a local trainer. python/gradmesh_engine/debugger/ is the other side. */
import { once } from 'node:events'
import { mkdtemp, rm } from 'node:fs/promises'
import { createServer, type Socket } from 'node:net'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { createInterface, type Interface } from 'node:readline'
import { setTimeout as sleep } from 'node:timers/promises'
import { withColours } from '../common/text/index.ts'
import type { NodeService } from '../node/service-types.ts'
import type { Context } from './context.ts'

const SOCKET_VARIABLE = 'GRADMESH_DEBUGGER'
/** The debugger's text waits for what the script has printed before it, which takes the longer way through the job's log. */
const OUTPUT_DELAY_MS = 150
/** The longest path of a Unix socket on any system. */
const MAX_SOCKET_PATH = 103

/** Serves the debuggers of the trainers that an embedded node starts from now on. @returns a function that ends that */
export async function serveDebugger(context: Context, node: NodeService): Promise<() => Promise<void>> {
  const { output, stdin } = context
  if (stdin === undefined || output.json) return async () => {}
  // Only this user can enter the folder.
  const folder = await mkdtemp(join(Buffer.byteLength(tmpdir()) + 40 > MAX_SOCKET_PATH ? '/tmp' : tmpdir(), 'gradmesh-debugger-'))
  const sockets = new Set<Socket>()
  // Standard input is not touched until a debugger asks for a line, because reading stops a command in the background.
  let input: { reader: Interface; lines: AsyncIterator<string> } | undefined
  const readLine = async (): Promise<string | undefined> => {
    if (input === undefined) {
      const reader = createInterface({ input: stdin(), terminal: false })
      input = { reader, lines: reader[Symbol.asyncIterator]() }
    }
    return (await input.lines.next()).value
  }
  const converse = async (socket: Socket): Promise<void> => {
    if ((await node.status()).trainers.length !== 1) return
    socket.write('\n')
    let text = ''
    for await (const line of createInterface({ input: socket })) {
      const message: string | null = JSON.parse(line)
      text += message ?? ''
      if (message !== null) continue
      await sleep(OUTPUT_DELAY_MS)
      const answer = await output.prompt(text.split('\n').map(withColours).join('\n'), readLine)
      text = ''
      // This is pdb's command for the end of its input.
      socket.write(`${answer ?? 'EOF'}\n`)
    }
  }
  const server = createServer(socket => {
    sockets.add(socket)
    // The job reports the death of a trainer.
    socket.on('error', () => {})
    converse(socket)
      .catch(error => socket.destroyed || output.warn(`the debugger has lost its terminal: ${error.message}`))
      .finally(() => socket.destroy())
  })
  const path = join(folder, 'socket')
  await once(server.listen(path), 'listening')
  process.env[SOCKET_VARIABLE] = path
  return async () => {
    delete process.env[SOCKET_VARIABLE]
    input?.reader.close()
    for (const socket of sockets) socket.destroy()
    server.close()
    await rm(folder, { recursive: true, force: true })
  }
}
