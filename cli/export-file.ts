// Writes and reads the file of `mesh state export`.
import { EXPORT_END, EXPORT_HEADER, exportText } from '../actors/client.ts'
import type { ExportedActor } from '../actors/index.ts'
import { checkFormatVersion, MalformedError, parseJson } from '../common/index.ts'
import { MAX_STATE_LINE_LENGTH, stateFromJson } from '../web/client/index.ts'
import { openRegularFile, writePrivateFile } from './user-files.ts'

/** A batch ends when it has this many actors or characters. */
const BATCH_SIZE = 2000
const BATCH_LENGTH = 1024 * 1024

/** Returns the number of actors. */
export async function writeExport(
  path: string,
  actors: AsyncIterable<ExportedActor>,
  onProgress: (count: number) => void
): Promise<number> {
  let count = 0
  await writePrivateFile(
    path,
    exportText(actors, () => onProgress(++count))
  )
  return count
}

/**
 * Yields the actors of a file in batches.
 *
 * @param check - throws if an actor is invalid
 * @throws InvalidParametersError if the file cannot be read, or MalformedError, which names the line
 */
export async function* readExport(path: string, check?: (actor: unknown) => unknown): AsyncGenerator<ExportedActor[]> {
  let batch: ExportedActor[] = []
  let length = 0
  let stage: 'header' | 'actors' | 'ended' = 'header'
  let number = 0
  const lineOfAddress = new Map<string, number>()
  for await (const line of linesOf(path)) {
    number++
    if (line.trim() === '') continue
    if (stage === 'header') {
      checkHeader(path, line)
      stage = 'actors'
      continue
    }
    try {
      if (stage === 'ended') throw new Error(`nothing may follow ${JSON.stringify(EXPORT_END)}`)
      const value = parseJson(line)
      if (value?.type === EXPORT_END.type) stage = 'ended'
      else {
        const actor = stateFromJson(value) as ExportedActor
        check?.(actor)
        const earlier = lineOfAddress.get(actor.address)
        if (earlier !== undefined) throw new Error(`${actor.address} is also on line ${earlier}; keep only one of the two`)
        lineOfAddress.set(actor.address, number)
        batch.push(actor)
      }
    } catch (error) {
      throw new MalformedError(`${path}, line ${number}: ${(error as Error).message}`)
    }
    length += line.length
    if (batch.length < BATCH_SIZE && length < BATCH_LENGTH) continue
    yield batch
    batch = []
    length = 0
  }
  if (stage !== 'ended') throw new MalformedError(`${path} is incomplete: its last line must be ${JSON.stringify(EXPORT_END)}`)
  if (batch.length > 0) yield batch
}

function checkHeader(path: string, line: string): void {
  let header: Partial<typeof EXPORT_HEADER> | null = null
  try {
    header = parseJson(line)
  } catch {
    // Text that is not JSON gets the same error as any other first line.
  }
  if (header?.type !== EXPORT_HEADER.type) throw notAnExport(path)
  checkFormatVersion(path, header.format, EXPORT_HEADER.format)
}

function notAnExport(path: string): MalformedError {
  return new MalformedError(
    `${path} is not a file of mesh state export, which is UTF-8 text that begins with ${JSON.stringify(EXPORT_HEADER)}`
  )
}

async function* linesOf(path: string): AsyncGenerator<string> {
  const decoder = new TextDecoder('utf-8', { fatal: true })
  const decode = (chunk: Uint8Array): string => {
    try {
      return decoder.decode(chunk, { stream: true })
    } catch {
      throw notAnExport(path)
    }
  }
  let rest = ''
  for await (const chunk of (await openRegularFile(path)).createReadStream()) {
    const lines = decode(chunk).split('\n')
    lines[0] = rest + lines[0]
    rest = lines.pop()!
    if (rest.length > MAX_STATE_LINE_LENGTH) throw new MalformedError(`${path} has a line of more than ${MAX_STATE_LINE_LENGTH} characters`)
    yield* lines
  }
  yield rest
}
