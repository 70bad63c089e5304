import { readFileSync } from 'node:fs'

/** This package's version. Its package.json is at a different depth in the source tree and in the build, so it is searched for. */
export const version: string = read()

function read(): string {
  for (let folder = new URL('./', import.meta.url); ; folder = new URL('../', folder)) {
    try {
      const manifest = JSON.parse(readFileSync(new URL('package.json', folder), 'utf8')) as { name?: string; version?: string }
      if (manifest.name === 'gradmesh') return manifest.version ?? '0.0.0'
    } catch {
      // This folder has no readable package.json, so the search continues in its parent.
    }
    if (folder.pathname === '/') return '0.0.0'
  }
}
