import { InvalidParametersError } from '../common/index.ts'
import { printable } from './options.ts'

/** A parsed dataset URI. */
export interface DatasetUri {
  name: string
  /** The path after `name:`, for datasets that are read from a file or folder. */
  path?: string
  /** The integer parameters after `?`. */
  parameters: Map<string, number>
}

/** The syntax of one kind of URI: its parameters with their bounds, and whether a path follows the name. */
export interface UriForm {
  /** The placeholder for the path in messages. It is undefined if the URI takes no path. */
  path?: string
  parameters: Record<string, { min: number; max: number }>
}

const MAX_URI = 4096

/**
 * Parses `name`, `name?key=integer&…`, `name:PATH` or `name:PATH?key=…`, and validates it against the form for `name`.
 *
 * @throws InvalidParametersError that describes the problem and the valid choices
 */
export function parseUri(uri: string, forms: ReadonlyMap<string, UriForm>): DatasetUri {
  if (typeof uri !== 'string' || uri.length > MAX_URI) {
    throw new InvalidParametersError(`a dataset URI must be a string of at most ${MAX_URI} characters`)
  }
  const match = /^([^:?]*)(?::([^?]*))?(?:\?(.*))?$/s.exec(uri)
  const name = match?.[1] ?? ''
  const form = forms.get(name)
  if (form === undefined) {
    throw new InvalidParametersError(`unknown dataset '${printable(uri)}'; choose one of ${listForms(forms)}`)
  }
  const path = match?.[2]
  if (form.path !== undefined && !path) {
    throw new InvalidParametersError(
      `'${printable(uri)}' is missing the ${form.path === 'FILE' ? 'file' : 'folder'}: write ${name}:${form.path}`
    )
  }
  if (form.path === undefined && path !== undefined) {
    throw new InvalidParametersError(`'${name}' takes no folder, but '${printable(uri)}' gives one`)
  }
  if (path?.includes('\0')) throw new InvalidParametersError(`the folder in '${printable(uri)}' contains a null character`)
  return { name, path, parameters: parseParameters(uri, match?.[3], form) }
}

/** Formats a URI in canonical form, with the parameters in the insertion order of the map. */
export function formatUri({ name, path, parameters }: DatasetUri): string {
  const query = Array.from(parameters, ([key, value]) => `${key}=${value}`).join('&')
  return name + (path === undefined ? '' : `:${path}`) + (query === '' ? '' : `?${query}`)
}

function parseParameters(uri: string, query: string | undefined, form: UriForm): Map<string, number> {
  const parameters = new Map<string, number>()
  if (query === undefined) return parameters
  const known = Object.keys(form.parameters)
  for (const part of query.split('&')) {
    const [key, text] = part.split(/=(.*)/s) as [string, string | undefined]
    const bounds = Object.hasOwn(form.parameters, key) ? form.parameters[key] : undefined
    if (bounds === undefined) {
      const choice = known.length === 0 ? 'it takes no parameters' : `valid parameters are ${known.join(', ')}`
      throw new InvalidParametersError(`unknown parameter '${printable(key)}' in '${printable(uri)}'; ${choice}`)
    }
    if (parameters.has(key)) throw new InvalidParametersError(`'${key}' is given twice in '${printable(uri)}'`)
    const value = text !== undefined && /^\d{1,15}$/.test(text) ? Number(text) : Number.NaN
    if (!(value >= bounds.min && value <= bounds.max)) {
      throw new InvalidParametersError(`'${key}' in '${printable(uri)}' must be an integer from ${bounds.min} to ${bounds.max}`)
    }
    parameters.set(key, value)
  }
  return parameters
}

function listForms(forms: ReadonlyMap<string, UriForm>): string {
  return Array.from(forms, ([name, form]) => (form.path === undefined ? name : `${name}:${form.path}`)).join(', ')
}
