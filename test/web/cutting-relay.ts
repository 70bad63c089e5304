import { once } from 'node:events'
import { type AddressInfo, createConnection, createServer, type Socket } from 'node:net'
import type { Test } from 'tap'

/** Forwards TCP connections to a server, and can end them early in the way that the kernel does when the server is killed. */
export class CuttingRelay {
  url = ''
  /** The next connections end after these numbers of the server's bytes. */
  cuts: number[] = []
  /** Whether all connections that have no cut of their own end at once, as if the server stayed down. */
  isDown = false
  /** The server's bytes on the last connection. */
  lastBytes = 0
  readonly #open = new Set<Socket>()

  static async start(t: Test, target: string): Promise<CuttingRelay> {
    const relay = new CuttingRelay()
    const server = createServer(client => relay.#forward(client, Number(new URL(target).port)))
    await once(server.listen(0, '127.0.0.1'), 'listening')
    t.teardown(() => void server.close())
    relay.url = `http://127.0.0.1:${(server.address() as AddressInfo).port}`
    return relay
  }

  /** Ends the open connections now. */
  cutAll(): void {
    for (const server of this.#open) server.destroy()
  }

  #forward(client: Socket, port: number): void {
    const limit = this.cuts.shift() ?? (this.isDown ? 0 : Number.POSITIVE_INFINITY)
    const server = createConnection(port, '127.0.0.1')
    this.#open.add(server)
    let bytes = 0
    server.on('data', (chunk: Buffer) => {
      client.write(chunk.subarray(0, limit - bytes))
      bytes += chunk.length
      this.lastBytes = bytes
      if (bytes >= limit) server.destroy()
    })
    client.pipe(server).on('close', () => client.end())
    client.on('close', () => server.destroy())
    // Either side may reset its connection, and the other one then closes too.
    for (const socket of [client, server]) socket.on('error', () => {})
  }
}
