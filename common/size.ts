import { InvalidParametersError } from './errors.ts'

/**
 * Parses a size such as `500MB`, `20G` or `1.5TiB`.
 *
 * @param what - the flag or variable, for the message
 */
export function parseSize(what: string, text: string): number {
  const [, number, unit = '', binary] = /^(\d+(?:\.\d+)?) ?(?:([kmgt])(i)?)?b?$/i.exec(text.trim()) ?? []
  if (number === undefined) throw new InvalidParametersError(`${what} must be a size such as 500MB or 20GB, not '${text.slice(0, 40)}'`)
  return Math.floor(Number(number) * (binary ? 1024 : 1000) ** (unit === '' ? 0 : 'kmgt'.indexOf(unit.toLowerCase()) + 1))
}
