// Builds the files that the browser loads. The sources in app/ are bundled in memory when they are first requested, which takes a fraction
// of a second, so a checkout and an installed package work the same way and need no build step.
import { readFile } from 'node:fs/promises'
import { basename } from 'node:path'
import { fileURLToPath } from 'node:url'

/** A file of the dashboard. */
export interface Asset {
  /** The value of the Content-Type header. */
  type: string
  body: Uint8Array<ArrayBuffer>
}

/** Allows the page to load its own files and call its own server, and nothing else. Inline scripts and markup from strings are refused. */
export const CONTENT_SECURITY_POLICY = [
  "default-src 'none'",
  "script-src 'self'",
  "style-src 'self'",
  "img-src 'self'",
  "connect-src 'self'",
  "base-uri 'none'",
  "form-action 'none'",
  "frame-ancestors 'none'",
  "require-trusted-types-for 'script'"
].join('; ')

const APP = new URL('./app/', import.meta.url)

let assets: Promise<Map<string, Asset>> | undefined

/** Returns the dashboard's files by their URL paths: `/`, `/app.js`, `/app.css` and `/icon.svg`. */
export function dashboardAssets(): Promise<Map<string, Asset>> {
  assets ??= bundle()
  return assets
}

async function bundle(): Promise<Map<string, Asset>> {
  const { build } = await import('esbuild')
  const { outputFiles } = await build({
    entryPoints: { app: fileURLToPath(new URL('main.tsx', APP)) },
    outdir: fileURLToPath(APP),
    write: false,
    bundle: true,
    minify: true,
    format: 'esm',
    target: 'es2022',
    // esbuild ignores a tsconfig.json inside node_modules, which is where an installed package is.
    jsx: 'automatic',
    jsxImportSource: 'preact',
    logLevel: 'silent'
  })
  const files = new Map<string, Asset>([
    ['/', { type: 'text/html; charset=utf-8', body: await readFile(new URL('index.html', APP)) }],
    ['/icon.svg', { type: 'image/svg+xml', body: await readFile(new URL('icon.svg', APP)) }]
  ])
  for (const { path, contents } of outputFiles) {
    const type = path.endsWith('.css') ? 'text/css' : 'text/javascript'
    files.set(`/${basename(path)}`, { type: `${type}; charset=utf-8`, body: new Uint8Array(contents) })
  }
  return files
}
