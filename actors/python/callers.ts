// What a worker's node needs from a caller's node during a call: the code, and someone who listens to what it prints.
import { NotFoundError, OverloadedError } from '../../common/index.ts'
import type { RuntimeMesh } from '../runtime-types.ts'
import { chunksOf, download, readAll, sharedFetch } from '../transfer.ts'
import { decodeValue, encodeValue } from '../values.ts'
import type { Printed } from './messages.ts'

const CODE_PROTOCOL = '/gradmesh/python-code/1.0.0'
const PRINT_PROTOCOL = '/gradmesh/python-print/1.0.0'
const PRINT_TIMEOUT_MS = 10_000
const MAX_CODE_BYTES = 2 ** 30

export class Callers {
  /** The pickled code that this node's calls in flight name, with the number of those calls. */
  readonly #offers = new Map<string, { pickle: Uint8Array; users: number }>()
  readonly listeners = new Map<string, (printed: Printed[]) => void>()
  readonly #fetching = new Map<string, Promise<Uint8Array>>()
  readonly #mesh: RuntimeMesh
  readonly #offs: (() => void)[]

  constructor(mesh: RuntimeMesh) {
    this.#mesh = mesh
    this.#offs = [
      mesh.handleStream(CODE_PROTOCOL, request => chunksOf(this.#offered(new TextDecoder().decode(request)))),
      mesh.handle(PRINT_PROTOCOL, request => {
        const [listener, printed] = decodeValue(request, 'output') as [string, Printed[]]
        this.listeners.get(listener)?.(printed)
        return new Uint8Array(0)
      })
    ]
  }

  /** Lets other nodes fetch code until `call` has settled. */
  async offering<T>(offer: string, pickle: Uint8Array, call: () => Promise<T>): Promise<T> {
    const entry = this.#offers.get(offer) ?? { pickle, users: 0 }
    this.#offers.set(offer, entry)
    entry.users++
    try {
      return await call()
    } finally {
      if (--entry.users === 0) this.#offers.delete(offer)
    }
  }

  /** @throws OverloadedError, which tells a caller that nothing was executed */
  async fetch(node: string, offer: string): Promise<Uint8Array> {
    const mesh = this.#mesh
    const fetch = async () =>
      node === mesh.peer
        ? this.#offered(offer)
        : await readAll(download(mesh, node, CODE_PROTOCOL, Buffer.from(offer)), 'the code', MAX_CODE_BYTES)
    return await sharedFetch(this.#fetching, offer, fetch).catch(error => {
      throw new OverloadedError(`${mesh.hostName(mesh.peer)} could not fetch the code from ${mesh.hostName(node)}: ${error.message}`)
    })
  }

  async print(node: string, listener: string, printed: Printed[]): Promise<void> {
    if (node === this.#mesh.peer) this.listeners.get(listener)?.(printed)
    else await this.#mesh.request(node, PRINT_PROTOCOL, encodeValue([listener, printed], 'output'), { deadline: PRINT_TIMEOUT_MS })
  }

  close(): void {
    for (const off of this.#offs) off()
  }

  #offered(offer: string): Uint8Array {
    const pickle = this.#offers.get(offer)?.pickle
    if (pickle === undefined) throw new NotFoundError('its call has ended')
    return pickle
  }
}
