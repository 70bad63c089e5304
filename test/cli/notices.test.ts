import { existsSync, readFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { packageFiles } from '../../cli/pack/contents.ts'
import { thirdPartyNotices } from '../../cli/pack/notices.ts'

const root = join(import.meta.dirname, '../..')
const noticesOf = (installed: string) => thirdPartyNotices(root, packageFiles({ root, code: [], addon: [], installed }))

/** Follows the numbers in a package's entry, as a reader would. */
function termsOf(notices: string, title: string): string {
  const [list, ...texts] = notices.split(/^======== \[\d+\] ========$/m)
  const entry = list!.split('\n\n').find(entry => entry.startsWith(title)) ?? ''
  return [...entry.matchAll(/\[(\d+)\]/g)].map(([, number]) => texts[Number(number) - 1]).join('')
}

t.test('every production package of the lock file has its terms in the notices', async t => {
  const { text, unlicensed } = noticesOf(root)
  t.same(unlicensed, [])
  const { packages } = JSON.parse(readFileSync(join(root, 'package-lock.json'), 'utf8'))
  const titles = Object.entries<{ name?: string; version: string; dev?: boolean; devOptional?: boolean }>(packages)
    .filter(([path, { dev, devOptional }]) => path !== '' && !dev && !devOptional && existsSync(join(root, path)))
    .map(([path, { name, version }]) => `${name ?? path.split('node_modules/').at(-1)} ${version}\n`)
    .filter(title => !/^(@types\/|undici-types |bare-|teex )/.test(title))
  t.ok(titles.length > 100)
  t.same(
    titles.filter(title => termsOf(text, title) === ''),
    []
  )
  t.ok(/Copyright \(c\) Microsoft.*THIRD PARTY SOFTWARE NOTICES/s.test(termsOf(text, 'onnxruntime-node ')))
  t.ok(/\| cairo .*GNU LESSER GENERAL.*GNU GENERAL PUBLIC.*MOZILLA PUBLIC LICENSE/s.test(termsOf(text, '@img/sharp-libvips-')))
  t.notOk(text.includes('The gradmesh authors'), "gradmesh does not claim another package's copyright")
  t.match(readFileSync(join(root, 'licenses/README.md'), 'utf8'), `onnxruntime==${packages['node_modules/onnxruntime-node'].version}`)
})

t.test('notices in Markdown are kept, and a package with unknown terms is reported', async t => {
  const manifest = (name: string, license: string) => ({ 'package.json': JSON.stringify({ name, version: '1.0.0', license }) })
  const { text, unlicensed } = noticesOf(
    t.testdir({
      'package.json': JSON.stringify({ dependencies: { a: '1', b: '1' } }),
      node_modules: {
        a: { ...manifest('a', 'ISC'), 'LICENSE.md': 'terms of a', vendor: { 'ThirdPartyNotices.md': 'terms of its parts' } },
        b: manifest('b', 'MIT AND Zlib')
      }
    })
  )
  t.match(termsOf(text, 'a 1.0.0'), /terms of a\s+terms of its parts/)
  t.same(unlicensed, ['b 1.0.0'])
})
