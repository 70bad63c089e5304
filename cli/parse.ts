import { wrongValue } from '../common/options/index.ts'
import type { FabricChoice } from '../node/service-types.ts'

/** Parses `first-last` or a single port. */
export function portRange(flag: string, text: string): [number, number] {
  const [, first, last] = /^(\d{1,5})(?:-(\d{1,5}))?$/.exec(text) ?? []
  const range: [number, number] = [Number(first), Number(last ?? first)]
  if (first === undefined || range[0] < 1 || range[1] > 65_535 || range[0] > range[1])
    throw wrongValue(flag, 'ports such as 4100-4199', text)
  return range
}

/** Parses comma-separated transports. The result always includes `stream`, because the others fall back to it. */
export function fabrics(flag: string, text: string): FabricChoice[] {
  const choices: FabricChoice[] = ['shm', 'rdma', 'infiniband', 'roce', 'stream']
  const names = text.split(',').map(name => name.trim())
  if (!names.every(name => (choices as string[]).includes(name)))
    throw wrongValue(flag, 'one or more of shm, rdma, infiniband, roce, stream', text)
  return choices.filter(choice => choice === 'stream' || names.includes(choice))
}

/** Checks the syntax of a multiaddr roughly, without loading the network stack. */
export function multiaddr(flag: string, text: string): string {
  if (!/^(\/[\w.:%+-]+){2,32}$/.test(text) || text.length > 512) throw wrongValue(flag, 'a multiaddr such as /ip4/192.0.2.1/tcp/4001', text)
  return text
}
