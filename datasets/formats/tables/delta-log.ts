// Finds the current files of a Delta Lake table by replaying its log (https://github.com/delta-io/delta/blob/master/PROTOCOL.md).
import { parquetMetadataAsync, parquetReadObjects, parquetSchema } from 'hyparquet'
import { z } from 'zod'
import { InvalidParametersError, MalformedError, parseJson, TooLargeError } from '../../../common/index.ts'
import { decodePart, schemeOf } from '../../storage/location.ts'
import type { FileEntry, Listing, Storage } from '../../storage/types.ts'
import { explainDamage } from '../damage.ts'
import { quote } from './common.ts'

const COMMIT = /^(\d{20})\.json$/
/** A checkpoint is one file, or several with the number of the part and the number of parts. */
const CHECKPOINT = /^(\d{20})\.checkpoint(?:\.\d{10}\.(\d{10}))?\.parquet$/
const MAX_LOG_FILE_BYTES = 2 ** 28
const CONCURRENT_READS = 8
const NEWEST_READER_VERSION = 3
/** These features need nothing from a reader, or are refused only if the table uses them. */
const KNOWN_FEATURES = ['timestampNtz', 'vacuumProtocolCheck', 'deletionVectors', 'columnMapping', 'v2Checkpoint', 'variantType']
const NUMBER_TYPE = /^(byte|short|integer|long|float|double|decimal.*|boolean)$/

const textMap = z.record(z.string(), z.string().nullish()).nullish()
const fileAction = z.object({
  path: z.string(),
  partitionValues: textMap,
  deletionVector: z.object({ pathOrInlineDv: z.string().nullish(), offset: z.coerce.number().nullish() }).nullish()
})
const actionSchema = z.object({
  add: fileAction.nullish(),
  remove: fileAction.nullish(),
  metaData: z.object({ schemaString: z.string(), partitionColumns: z.array(z.string()).nullish(), configuration: textMap }).nullish(),
  protocol: z.object({ minReaderVersion: z.number(), readerFeatures: z.array(z.string()).nullish() }).nullish(),
  sidecar: z.object({ path: z.string() }).nullish()
})
const tableSchema = z.object({ fields: z.array(z.object({ name: z.string(), type: z.unknown() })) })

type Action = z.infer<typeof actionSchema>
type AddedFile = z.infer<typeof fileAction>

/** The newest version of a table. */
export interface DeltaSnapshot {
  version: number
  /** The partition values of each data file, by its path in the table's folder. */
  files: Map<string, NonNullable<FileEntry['partitions']>>
}

/**
 * Reads the newest checkpoint of a table and the commits that follow it.
 *
 * @param log - the listing of the folder `_delta_log`
 * @param table - names the table in messages
 * @throws MalformedError if the log is damaged or incomplete, InvalidParametersError if the table uses a feature that is not supported
 */
export async function readDeltaLog(log: Listing, table: string, storage: Storage, signal?: AbortSignal): Promise<DeltaSnapshot> {
  const { version, files } = filesToReplay(log, table)
  const added = new Map<string, AddedFile>()
  let { metaData, protocol }: Action = {}
  for (let start = 0; start < files.length; start += CONCURRENT_READS) {
    const batch = await Promise.all(files.slice(start, start + CONCURRENT_READS).map(file => readActions(file, storage, signal)))
    for (const action of batch.flat()) {
      if (action.sidecar) throw unsupported(table, 'V2 checkpoints')
      if (action.add) added.set(keyOf(action.add), action.add)
      if (action.remove) added.delete(keyOf(action.remove))
      metaData = action.metaData ?? metaData
      protocol = action.protocol ?? protocol
    }
  }
  checkFeatures({ metaData, protocol }, [...added.values()], table)
  const columns = partitionColumns(metaData, table)
  const valuesOf = ({ partitionValues }: AddedFile) =>
    Object.fromEntries(columns.map(({ name, isNumber }) => [name, parseValue(partitionValues?.[name], isNumber)]))
  return { version, files: new Map([...added.values()].map(file => [decodePart(file.path), valuesOf(file)])) }
}

/** Returns the parts of the newest complete checkpoint, followed by the later commits. */
function filesToReplay(log: Listing, table: string): { version: number; files: FileEntry[] } {
  const versionOf = ({ name }: FileEntry) => Number(name.slice(0, 20))
  const partsOf = ({ name }: FileEntry) => Number(CHECKPOINT.exec(name)?.[2] ?? 1)
  const checkpoints = Map.groupBy(
    log.files.filter(file => CHECKPOINT.test(file.name)),
    file => `${versionOf(file)} ${partsOf(file)}`
  )
  const checkpoint = [...checkpoints.values()].findLast(parts => parts.length === partsOf(parts[0]!)) ?? []
  const first = checkpoint.length === 0 ? 0 : versionOf(checkpoint[0]!) + 1
  const commits = log.files.filter(file => COMMIT.test(file.name) && versionOf(file) >= first)
  const gap = commits.findIndex((file, i) => versionOf(file) !== first + i)
  const files = [...checkpoint, ...commits]
  if (gap < 0 && files.length > 0) return { version: first + commits.length - 1, files }
  if (log.files.some(({ name }) => /\.checkpoint\.[\da-f-]{36}\./.test(name))) throw unsupported(table, 'V2 checkpoints')
  throw new MalformedError(
    `the log of the Delta table ${table} lacks version ${first + Math.max(0, gap)}; copy its _delta_log folder again`
  )
}

async function readActions(file: FileEntry, storage: Storage, signal: AbortSignal | undefined): Promise<Action[]> {
  const { displayName, size } = file
  if (size > MAX_LOG_FILE_BYTES) throw new TooLargeError(`${displayName}: ${size} bytes exceed the limit of ${MAX_LOG_FILE_BYTES}`)
  const bytes = await storage.read(file, 0, size, { signal })
  const rows = COMMIT.test(file.name) ? undefined : await explainDamage(displayName, 'Parquet', () => readCheckpoint(bytes))
  try {
    const lines = rows === undefined ? new TextDecoder().decode(bytes).trim().split(/\n\s*/) : []
    return z.array(actionSchema).parse(rows ?? lines.map(line => parseJson(line)))
  } catch (cause) {
    throw new MalformedError(`${displayName}: is not a valid part of a Delta log; copy the file again`, { cause })
  }
}

/** The removals in a checkpoint are left out, because it does not add those files. */
async function readCheckpoint(bytes: Uint8Array): Promise<unknown[]> {
  const file = { byteLength: bytes.length, slice: (start: number, end?: number) => new Uint8Array(bytes.subarray(start, end)).buffer }
  const metadata = await parquetMetadataAsync(file)
  const names = parquetSchema(metadata).children.map(child => child.element.name)
  const columns = names.filter(name => name !== 'remove' && name in actionSchema.shape)
  const { compressors } = await import('hyparquet-compressors')
  return await parquetReadObjects({ file, metadata, columns, compressors })
}

/** One commit may remove a file and add it again with another deletion vector, in either order. */
function keyOf({ path, deletionVector }: AddedFile): string {
  return `${decodePart(path)}\0${deletionVector?.pathOrInlineDv ?? ''}\0${deletionVector?.offset ?? 0}`
}

function checkFeatures({ metaData, protocol }: Action, files: AddedFile[], table: string): void {
  if (protocol && protocol.minReaderVersion > NEWEST_READER_VERSION) throw unsupported(table, `reader version ${protocol.minReaderVersion}`)
  const unknown = protocol?.readerFeatures?.find(feature => !KNOWN_FEATURES.includes(feature.replace(/-preview$/, '')))
  if (unknown !== undefined) throw unsupported(table, `the feature ${quote(unknown)}`)
  if ((metaData?.configuration?.['delta.columnMapping.mode'] ?? 'none') !== 'none') throw unsupported(table, 'column mapping')
  if (/"(type|elementType|valueType)"\s*:\s*"variant"/.test(metaData?.schemaString ?? '')) throw unsupported(table, 'variant columns')
  if (files.some(file => file.deletionVector?.pathOrInlineDv)) throw unsupported(table, 'deletion vectors')
  if (files.some(({ path }) => /^(\/|file:)/.test(path) || schemeOf(path) !== undefined)) throw unsupported(table, 'files in other folders')
}

function partitionColumns(metaData: Action['metaData'], table: string): { name: string; isNumber: boolean }[] {
  if (!metaData?.partitionColumns?.length) return []
  try {
    const types = new Map(tableSchema.parse(parseJson(metaData.schemaString)).fields.map(({ name, type }) => [name, String(type)]))
    return metaData.partitionColumns.map(name => ({ name, isNumber: NUMBER_TYPE.test(types.get(name) ?? '') }))
  } catch (cause) {
    throw new MalformedError(`the log of the Delta table ${table} has an invalid schema; write the table again`, { cause })
  }
}

/** An empty string stands for null in every type. */
function parseValue(text: string | null | undefined, isNumber: boolean): string | number | null {
  if (!text) return null
  if (!isNumber) return text
  return /^(true|false)$/.test(text) ? Number(text === 'true') : Number(text)
}

function unsupported(table: string, feature: string): InvalidParametersError {
  return new InvalidParametersError(
    `the Delta table ${table} uses ${feature}, which gradmesh does not read; write its rows to plain Parquet files, for example with Spark`
  )
}
