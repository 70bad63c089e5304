import { InvalidParametersError } from '../common/index.ts'
import { printable } from './options.ts'
import { refuseCredentials } from './storage/credentials.ts'
import { isHttp } from './storage/location.ts'

/** The parts of a dataset URI: `[prefix:]location[?name=value&…]`. */
export interface UriParts {
  /** The name of a format, as in `csv:data.txt`. */
  prefix?: string
  /** A path, URL or glob pattern, or the name of a built-in dataset. */
  location: string
  options: [name: string, value: string][]
}

/** The integer parameters that the URI of a built-in dataset gives. */
export type BuiltInParameters = Partial<Record<string, number>>

/** The datasets that are named without a path. */
export const BUILT_IN_NAMES: readonly string[] = ['digits', 'shapes32', 'fables', 'fashion-mnist', 'gaussian-mixture']

const MAX_URI_LENGTH = 4096
/** A prefix has at least two letters and is not followed by `//`, which would make it the scheme of a URL. */
const PREFIX = /^([a-z][a-z0-9-]+):(?!\/\/)/
/** A `?` that is not followed by an option's name is part of a glob pattern. */
const QUERY = /\?(?=[A-Za-z][\w-]*(?:[=&]|$))/

/**
 * Splits a dataset URI into its parts. Option values may be percent-encoded. The query of an HTTP URL belongs to the server, so
 * there the options follow a `#`.
 *
 * @throws InvalidParametersError if it is not a string, is too long, or contains a null character or credentials
 */
export function parseUri(uri: string): UriParts {
  if (typeof uri !== 'string' || uri.length > MAX_URI_LENGTH) {
    throw new InvalidParametersError(`a dataset URI must be a string of at most ${MAX_URI_LENGTH} characters`)
  }
  refuseCredentials(uri)
  if (uri.includes('\0')) throw new InvalidParametersError(`'${printable(uri)}' contains a null character`)
  const prefix = PREFIX.exec(uri)?.[1]
  const rest = prefix === undefined ? uri : uri.slice(prefix.length + 1)
  const at = isHttp(rest) ? rest.indexOf('#') : rest.search(QUERY)
  if (at === 0 || rest === '') throw new InvalidParametersError(`'${printable(uri)}' is missing the path of the data`)
  const options = (at < 0 ? [] : rest.slice(at + 1).split('&')).map((part): [string, string] => {
    const [name = '', value = ''] = part.split(/=(.*)/s)
    return [name, decodeValue(value)]
  })
  return { ...(prefix && { prefix }), location: at < 0 ? rest : rest.slice(0, at), options }
}

/** The inverse of {@link parseUri}. */
export function joinUri({ prefix, location, options }: UriParts): string {
  const query = options.map(([name, value]) => `${name}=${value.replace(/[%&\0]/g, encodeURIComponent)}`).join('&')
  return (prefix === undefined ? '' : `${prefix}:`) + location + (query === '' ? '' : (isHttp(location) ? '#' : '?') + query)
}

/** Returns the URI with more options. They replace those of the same name. */
export function withOptions(uri: string, options: UriParts['options']): string {
  if (options.length === 0) return uri
  const parts = parseUri(uri)
  return joinUri({ ...parts, options: [...parts.options.filter(([name]) => !options.some(([other]) => other === name)), ...options] })
}

/** A `%` that does not begin a valid escape is taken literally, as in the column name `growth %`. */
function decodeValue(value: string): string {
  try {
    return decodeURIComponent(value)
  } catch {
    return value
  }
}
