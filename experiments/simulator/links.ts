import { MalformedError } from '../../common/index.ts'
import type { NetworkSpec } from './network.ts'
import { numberIn, readTable, rowsOf } from './table.ts'

type Links = NonNullable<NetworkSpec['links']>

/**
 * Reads links that are other than the rest of a network: CSV with the header `from,to,ms,gbps`, trainers from 0, one direction a line; `ms` is a
 * latency or two with a dash between (`20-60`), and what is left empty is the network's.
 *
 * @throws MalformedError naming file and line
 */
export async function readLinks(path: string, options: { signal?: AbortSignal } = {}): Promise<Links> {
  return parseLinks(await readTable(path, 'the table of links', options), path)
}

/** @param name - what messages call it */
export function parseLinks(text: string, name: string): Links {
  const links = new Map<string, Links[number]>()
  for (const { cells, text: line, where } of rowsOf(text, name, 'from,to,ms,gbps')) {
    const [from = '', to = '', ms = '', gbps = '', ...more] = cells
    const [least, greatest = least, ...rest] = ms.split('-').map(numberIn)
    const latency: [number, number] = [least!, greatest!]
    const rate = numberIn(gbps)
    const slots = /^\d{1,6}$/.test(from) && /^\d{1,6}$/.test(to) && from !== to
    const fine = (ms === '' || (least! >= 0 && greatest! >= least! && Number.isFinite(greatest))) && (gbps === '' || rate > 0)
    if (more.length + rest.length > 0 || !slots || !fine) {
      throw new MalformedError(`${where}: '${line}' is not from,to,ms,gbps with two trainers, a latency of at least 0 and a rate above 0`)
    }
    const key = `${Number(from)}>${Number(to)}`
    if (links.has(key)) throw new MalformedError(`${where}: the link from ${from} to ${to} stands there twice`)
    links.set(key, { from: Number(from), to: Number(to), ...(ms === '' ? {} : { latency }), ...(gbps === '' ? {} : { gbps: rate }) })
  }
  return [...links.values()]
}
