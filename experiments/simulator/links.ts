import { MalformedError } from '../../common/index.ts'
import type { NetworkSpec } from './network.ts'
import { numberIn, readTable, rowsOf } from './table.ts'

type Links = NonNullable<NetworkSpec['links']>

/**
 * Reads the links that differ from the rest of a network: CSV with the header `from,to,ms,gbps` and one direction per line. Trainers are
 * numbered from 0, `ms` is a latency or a range (`20-60`), and an empty cell keeps the network's value.
 *
 * @throws MalformedError that names the file and line
 */
export async function readLinks(path: string, options: { signal?: AbortSignal } = {}): Promise<Links> {
  return parseLinks(await readTable(path, 'the links file', options), path)
}

/** @param name - the file's name in error messages */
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
      throw new MalformedError(
        `${where}: expected from,to,ms,gbps with two different trainers, a latency of at least 0 and a bandwidth above 0, but got '${line}'`
      )
    }
    const key = `${Number(from)}>${Number(to)}`
    if (links.has(key)) throw new MalformedError(`${where}: the link from ${from} to ${to} is listed twice`)
    links.set(key, { from: Number(from), to: Number(to), ...(ms === '' ? {} : { latency }), ...(gbps === '' ? {} : { gbps: rate }) })
  }
  return [...links.values()]
}
