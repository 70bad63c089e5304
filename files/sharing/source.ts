import { createHash } from 'node:crypto'
import type { Stats } from 'node:fs'
import { resolve } from 'node:path'
import { InvalidParametersError } from '../../common/index.ts'
import { type SourceFile, versionOf } from './listing.ts'
import { FileTree } from './tree.ts'

/** The user's own files, which must stay as they were listed while they are read. */
export class SourceTree extends FileTree<SourceFile> {
  protected override isUnchanged(file: SourceFile, found: Stats): boolean {
    return versionOf(found) === file.version
  }

  protected override changed({ name }: SourceFile): Error {
    return new InvalidParametersError(`${resolve(this.pathOf(name))} changed while --share read it; submit the job once it is complete`)
  }
}

/** Returns a digest that changes whenever one of the files does, without reading them. */
export function versionOfFiles(files: readonly SourceFile[]): string {
  const hash = createHash('sha256')
  for (const { name, version } of files) hash.update(`${name}\0${version}\0`)
  return hash.digest('base64url')
}
