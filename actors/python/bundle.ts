// The bundle that `mesh deploy` makes of a Python module: a line with a mark, a line of JSON that lists the definitions with the lengths of
// their pickles, and those pickles. python/gradmesh/_remote/bundle.py writes it.
import { z } from 'zod'
import { checkFormatVersion, MalformedError, parseJson } from '../../common/index.ts'
import type { Described } from '../sandbox/index.ts'
import { checkDefinition, type Definition, traitsOf } from './traits.ts'

const MARK = Buffer.from('#!gradmesh python\n')
const BUNDLE_FORMAT = 1
const entriesSchema = z
  .array(z.strictObject({ definition: z.unknown(), bytes: z.number().int().positive() }))
  .min(1)
  .max(64)

export function isPythonBundle(bundle: Uint8Array): boolean {
  return MARK.equals(bundle.subarray(0, MARK.length))
}

/** @throws MalformedError, InvalidParametersError */
export function describeBundle(bundle: Uint8Array): Described[] {
  return entriesOf(bundle).map(({ definition }) => ({ defined: definition.name, traits: traitsOf(definition) }))
}

/** Returns the code of a definition that the bundle's manifest lists. */
export function pickleIn(bundle: Uint8Array, defined: string): Uint8Array {
  return entriesOf(bundle).find(({ definition }) => definition.name === defined)!.pickle
}

function entriesOf(bundle: Uint8Array): { definition: Definition; pickle: Uint8Array }[] {
  const damaged = new MalformedError('the bundle of a Python module is damaged; deploy the module again')
  let end = bundle.indexOf(0x0a, MARK.length) + 1
  let header: { format?: number; entries?: unknown }
  try {
    header = Object(parseJson(new TextDecoder().decode(bundle.subarray(MARK.length, end))))
  } catch {
    throw damaged
  }
  checkFormatVersion('the bundle of a Python module', header.format, BUNDLE_FORMAT)
  const entries = entriesSchema.safeParse(header.entries).data?.map(({ definition, bytes }) => {
    end += bytes
    return { definition: checkDefinition(definition), pickle: bundle.subarray(end - bytes, end) }
  })
  if (entries === undefined || end !== bundle.length) throw damaged
  return entries
}
