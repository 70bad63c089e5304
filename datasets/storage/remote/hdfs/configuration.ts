// Reads Hadoop's configuration files. The rules are those of org.apache.hadoop.conf.Configuration, except that Java's system
// properties and XML's custom entities are not replaced. The files are in HADOOP_CONF_DIR, or else in $HADOOP_HOME/etc/hadoop.
import { existsSync, readFileSync } from 'node:fs'
import { dirname, join, resolve } from 'node:path'
import { Parser } from 'saxen'
import { decodeText, InvalidParametersError, MalformedError } from '../../../../common/index.ts'
import { printable } from '../../../options.ts'
import { toPath } from '../../location.ts'
import { unreadableError } from '../../roots.ts'

/** A property of a later file replaces that of an earlier one, unless it is final. */
const FILES = ['core-site.xml', 'hdfs-site.xml']
/** Hadoop has the same limit for the variables in one value. */
const MAX_SUBSTITUTIONS = 20
const VARIABLE = /\$\{([^${}\s]+)\}/g
const UMASK = 'fs.permissions.umask-mode'
const MODE_BITS: Record<string, number> = { u: 0o700, g: 0o070, o: 0o007, a: 0o777, r: 0o444, w: 0o222, x: 0o111 }

interface Property {
  name?: string
  value?: string
  final?: string
}

export class HadoopConfiguration {
  /** The folder of the files, or undefined if there are none. */
  readonly folder: string | undefined
  private readonly properties = new Map<string, Property>()
  private readonly env: NodeJS.ProcessEnv

  /** @throws MalformedError if a file is not valid, InvalidParametersError if it cannot be read */
  constructor(env: NodeJS.ProcessEnv = process.env) {
    const folder = env.HADOOP_CONF_DIR || (env.HADOOP_HOME ? join(env.HADOOP_HOME, 'etc/hadoop') : '')
    // Hadoop puts the variable on its class path, and some distributions list several folders in it.
    const folders = folder.split(':').filter(one => one !== '')
    const files = FILES.flatMap(name => folders.map(one => resolve(one, name)).find(existsSync) ?? [])
    this.folder = files.length === 0 ? undefined : folder
    this.env = env
    for (const file of files) this.read(file, [])
  }

  /**
   * Returns the permission bits that new files and folders must not have, or undefined if the configuration does not say.
   *
   * @throws InvalidParametersError
   */
  umask(): number | undefined {
    const value = this.get(UMASK)
    if (value === undefined) return undefined
    if (/^[0-7]{2,4}$/.test(value)) return Number.parseInt(value, 8) & 0o777
    // The symbolic form, such as u=rwx,g=rx,o=, lists the permissions that remain.
    let allowed = 0
    for (const clause of value.split(/\s*,\s*/)) {
      const [, who, what = ''] = /^([ugoa]*)[=+]([rwx]*)$/.exec(clause) ?? []
      if (who === undefined) throw new InvalidParametersError(`${UMASK} is '${printable(value)}' in ${this.folder}; write it as in 027`)
      for (const party of who || 'a') for (const right of what) allowed |= (MODE_BITS[party] ?? 0) & (MODE_BITS[right] ?? 0)
    }
    return 0o777 & ~allowed
  }

  /** Returns a property with its variables replaced, or undefined if it is missing or empty. */
  get(name: string): string | undefined {
    let value = this.properties.get(name)?.value ?? ''
    for (let count = 0; count <= MAX_SUBSTITUTIONS; count++) {
      const known = Array.from(value.matchAll(VARIABLE)).find(([, variable = '']) => this.variable(variable) !== undefined)
      if (known === undefined) return value.trim() || undefined
      value = value.replace(known[0], () => this.variable(known[1] ?? '') ?? '')
    }
    throw new MalformedError(`the variables of ${printable(name)} in ${this.folder} refer to one another without end; correct them`)
  }

  /** Returns the items of a property that separates them by commas. */
  list(name: string): string[] {
    return (this.get(name) ?? '').split(/\s*[,\n]\s*/).filter(item => item !== '')
  }

  /** A variable is another property, `env.NAME`, `env.NAME-DEFAULT`, or `env.NAME:-DEFAULT`, which also replaces an empty value. */
  private variable(variable: string): string | undefined {
    const [, name, operator, fallback] = /^env\.(.+?)(?:(:?-)(.*))?$/.exec(variable) ?? []
    if (name === undefined) return this.properties.get(variable)?.value
    return operator === ':-' ? this.env[name] || fallback : (this.env[name] ?? fallback)
  }

  /** @param including - the files whose `xi:include` elements have led to this one */
  private read(file: string, including: string[]): void {
    if (including.includes(file)) throw new MalformedError(`${file} includes itself; remove that xi:include`)
    const include = ({ attributes, children }: Element): void => {
      const included = resolve(dirname(file), toPath((attributes.href ?? '').replace(/^file:(?=\/[^/])/, '')))
      const fallback = children.find(child => child.name === 'fallback')
      if (fallback === undefined || existsSync(included)) this.read(included, [...including, file])
      else visit(fallback)
    }
    const visit = (element: Element): void => {
      if (element.name === 'property') this.add(element)
      else if (element.name === 'include') include(element)
      else element.children.forEach(visit)
    }
    visit(readXml(file))
  }

  private add({ attributes, children }: Element): void {
    const property: Property = { ...attributes, ...Object.fromEntries(children.map(({ name, text }) => [name, text])) }
    const name = property.name?.trim()
    if (name && property.value && this.properties.get(name)?.final?.trim() !== 'true') this.properties.set(name, property)
  }
}

/** Its name has no namespace prefix. */
interface Element {
  name: string
  attributes: Record<string, string>
  text: string
  children: Element[]
}

function readXml(file: string): Element {
  let bytes: Uint8Array
  try {
    bytes = readFileSync(file)
  } catch (error) {
    throw unreadableError(file, error)
  }
  const document: Element = { name: '', attributes: {}, text: '', children: [] }
  const open = [document]
  const parser = new Parser()
  parser.on('openTag', (name, attributes, decode) => {
    const decoded = Object.fromEntries(Object.entries(attributes()).map(([key, value]) => [key, decode(value)]))
    const element = { name: name.slice(name.indexOf(':') + 1), attributes: decoded, text: '', children: [] }
    open.at(-1)?.children.push(element)
    open.push(element)
  })
  parser.on('closeTag', () => open.pop())
  const append = (text: string): void => {
    open[open.length - 1]!.text += text
  }
  parser.on('text', (text, decode) => append(decode(text)))
  parser.on('cdata', append)
  try {
    parser.write(decodeText(bytes))
    parser.end()
    if (open.length > 1) throw new Error(`<${open.at(-1)?.name}> is not closed`)
  } catch (cause) {
    throw new MalformedError(`${file} is not valid XML (${printable((cause as Error).message.split('\n')[0] ?? '')}); correct it`, {
      cause
    })
  }
  return document
}
