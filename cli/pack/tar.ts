import { promisify } from 'node:util'

export interface TarFile {
  path: string
  content: Uint8Array
  executable?: boolean
}

/** Yields a tar archive. It has no entries for folders, which the reader creates as it needs them. */
export async function* tar(files: AsyncIterable<TarFile>): AsyncGenerator<Uint8Array> {
  const archive = (await import('tar-stream')).pack()
  const addAll = async () => {
    for await (const { path, content, executable } of files)
      await promisify(done => archive.entry({ name: path, mode: executable ? 0o755 : 0o644 }, content, error => done(error, null)))()
    archive.finalize()
  }
  addAll().catch(error => archive.destroy(error))
  yield* archive as AsyncIterable<Uint8Array>
}
