// Collects the licences and notices of the software that the wheel and the archive of `mesh pack` bundle.
import { readFileSync } from 'node:fs'
import { basename, join } from 'node:path'

export const NOTICES_FILE = 'THIRD-PARTY-NOTICES.txt'

const LICENCE = /^((mit-|un)?licen[cs]e|copying)/i
const NOTICE = /^(notice|copyright|patents|third[-_]?party)/i
const CODE = /\.([cm]?[jt]s|map|json)$/
const PACKAGE_FOLDER = /^(.*\/)?node_modules\/(@[^/]+\/)?[^/]+/

/** The files of the folder `licenses` that packages need for code that they have compiled in, by the start of their names. */
const SUPPLEMENTS: Record<string, string[]> = {
  '@bufbuild/protobuf': ['Apache-2.0', 'protobuf'],
  '@esbuild/': ['MIT', 'go'],
  '@img/sharp-libvips-': ['MPL-1.1'],
  '@wasm-audio-decoders/flac': ['MIT', 'libflac'],
  'onnxruntime-': ['onnxruntime', 'onnxruntime-notices'],
  'xz-decompress': ['MIT', 'xz-decompress']
}

const INTRODUCTION = `This distribution of gradmesh includes the software that is listed below, each under its own license. The numbers refer
to the texts that follow the list. The packages are in the folder node_modules, and build/packed has compiled copies of some of them.
Their source code is available at the addresses given. libvips is a shared library, which you may replace.`

interface Manifest {
  name: string
  version: string
  license?: unknown
  author?: string | { name?: string }
  repository?: string | { url?: string }
}

interface Component {
  title: string
  facts: Record<string, string | undefined>
  texts: string[]
}

export interface Notices {
  text: string
  /** The packages for which no licence text was found. */
  unlicensed: string[]
}

/** Whether a file of a package states its terms. The only list of the libraries in libvips is in a README. */
export function isNotice(path: string): boolean {
  const name = basename(path)
  return ((LICENCE.test(name) || NOTICE.test(name)) && !CODE.test(name)) || /\/sharp-libvips-[^/]+\/README\.md$/.test(path)
}

/**
 * Lists every package among `files` with its licence. A text that several packages share appears once.
 *
 * @param root - the folder of gradmesh's own package
 * @param files - the source of each bundled file by its new path
 */
export function thirdPartyNotices(root: string, files: Map<string, string>): Notices {
  const components: Component[] = [
    {
      title: "GCC's runtime libraries (libstdc++ and libgcc in the prebuilt addon, and libatomic in an archive)",
      facts: { License: 'GPL-3.0-or-later WITH GCC-exception-3.1', Source: 'https://gcc.gnu.org' },
      texts: ['GPL-3.0', 'GCC-exception-3.1'].map(name => storedText(root, name))
    }
  ]
  const nodeLicence = files.get('bin/LICENSE')
  if (nodeLicence !== undefined) components.push({ title: 'Node.js', facts: { Source: 'https://nodejs.org' }, texts: [read(nodeLicence)] })

  const unlicensed: string[] = []
  for (const [folder, paths] of Map.groupBy([...files.keys()].sort(), path => PACKAGE_FOLDER.exec(path)?.[0])) {
    if (folder === undefined) continue
    const { name, version, license, author, repository }: Manifest = JSON.parse(read(files.get(`${folder}/package.json`)!))
    const title = `${name} ${version}`
    if (components.some(component => component.title === title)) continue
    const expression = typeof license === 'string' ? license : ''
    const own = paths.filter(isNotice)
    const hasLicence = own.some(path => LICENCE.test(path.slice(folder.length + 1)))
    const stored = textsToAdd(name, expression, hasLicence)
    if (!hasLicence && stored.length === 0) unlicensed.push(title)
    components.push({
      title,
      facts: {
        License: expression,
        Author: typeof author === 'string' ? author : author?.name,
        Source: typeof repository === 'string' ? repository : repository?.url
      },
      texts: [...own.map(path => read(files.get(path)!)), ...stored.map(name => storedText(root, name))]
    })
  }
  return { text: format(components), unlicensed }
}

/** Names the stored texts that a package needs besides its own files. @param expression - its licence in SPDX's notation */
function textsToAdd(name: string, expression: string, hasLicence: boolean): string[] {
  // The LGPL is a set of additions to the GPL, and requires a copy of both.
  const copyleft = expression.includes('LGPL-3.0') ? ['LGPL-3.0', 'GPL-3.0'] : []
  const supplements = Object.entries(SUPPLEMENTS).find(([prefix]) => name.startsWith(prefix))?.[1]
  if (supplements !== undefined) return [...copyleft, ...supplements]
  if (hasLicence) return copyleft
  const choices = expression.replace(/^\((.*)\)$/, '$1').split(' OR ')
  return [...copyleft, ...choices.filter(choice => choice === 'MIT' || choice === 'Apache-2.0')]
}

function storedText(root: string, name: string): string {
  if (name === 'Apache-2.0') return read(join(root, 'LICENSE-APACHE'))
  if (name === 'MIT') return read(join(root, 'LICENSE-MIT')).replace(/^Copyright .*/m, 'Copyright (c) the authors of the package')
  return read(join(root, 'licenses', `${name}.txt`))
}

function format(components: Component[]): string {
  const distinct = [...new Set(components.flatMap(({ texts }) => texts))]
  const entries = components.map(({ title, facts, texts }) => {
    const numbers = [...new Set(texts)].map(text => `[${distinct.indexOf(text) + 1}]`)
    const known = Object.entries({ ...facts, Texts: numbers.join(' ') }).filter(([, value]) => value)
    return [title, ...known.map(([key, value]) => `  ${key}: ${value}`)].join('\n')
  })
  const sections = distinct.map((text, index) => `======== [${index + 1}] ========\n\n${text}`)
  return `${[INTRODUCTION, ...entries, ...sections].join('\n\n')}\n`
}

function read(path: string): string {
  return readFileSync(path, 'utf8').replaceAll('\r\n', '\n').trimEnd()
}
