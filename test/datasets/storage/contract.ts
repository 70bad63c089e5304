// The behavior that every storage must have. Each implementation's test serves FILES and calls `storageContract`.
import { createCipheriv } from 'node:crypto'
import { mkdirSync, readFileSync, writeFileSync } from 'node:fs'
import { dirname, join } from 'node:path'
import type { Test } from 'tap'
import { createRng } from '../../../common/index.ts'
import { type DataStorage, joinLocation } from '../../../datasets/storage/index.ts'

/** Returns bytes that look random and depend only on the arguments. */
export function noise(length: number, seed = 0): Buffer {
  return createCipheriv('aes-128-ctr', Buffer.alloc(16, seed), Buffer.alloc(16)).update(Buffer.alloc(length))
}

export const LARGE = noise(2_500_001)
export const FILES: Record<string, Uint8Array | string> = {
  'large.bin': LARGE,
  'empty.txt': '',
  'a b+c%20é#(1).txt': 'odd name',
  'set[1].csv': 'literal',
  'set1.csv': 'pattern',
  'shards/part-008.tar': '8',
  'shards/part-009.tar': '9',
  'shards/part-010.tar': '10',
  'shards/Z/deep.tar': 'deep',
  'shards-old/part-008.tar': 'old',
  'shards/.part-008.tar.crc': 'hidden',
  '.cache/x.tar': 'hidden'
}

export function writeFiles(folder: string, files: Record<string, Uint8Array | string> = FILES): string {
  for (const [name, content] of Object.entries(files)) {
    mkdirSync(dirname(join(folder, name)), { recursive: true })
    writeFileSync(join(folder, name), content)
  }
  return folder
}

export interface Subject {
  /** The folder that contains FILES. */
  base: string
  create(): DataStorage
  /** Creates or replaces a file in the folder. */
  write(name: string, content: Uint8Array | string): void | Promise<void>
}

export async function storageContract(t: Test, { base, create, write }: Subject): Promise<void> {
  const storage = create()
  t.teardown(() => storage.close())
  const names = async (pattern: string) => (await storage.list(`${base}/${pattern}`)).files.map(file => file.name)
  const text = (bytes: Uint8Array) => Buffer.from(bytes).toString()

  const folder = await storage.list(base)
  const visible = Object.keys(FILES).filter(name => !/(^|\/)\./.test(name))
  t.same([folder.kind, folder.base], ['folder', base])
  t.same(await names(''), visible.sort(), 'a folder is listed at any depth, sorted, without hidden files')
  for (const file of folder.files) {
    t.ok(Buffer.from(FILES[file.name]).equals(await storage.read(file, 0, file.size)), `${file.name} is read whole`)
    t.same(await storage.stat(joinLocation(base, file.name)), { ...file, name: file.name.split('/').at(-1) }, 'stat agrees with list')
  }
  t.match(await storage.list(`${base}/shards/part-009.tar`), { kind: 'file', base: `${base}/shards`, files: [{ name: 'part-009.tar' }] })
  t.equal(await storage.stat(`${base}/shards`), undefined, 'a folder is not a file')
  t.equal(await storage.stat(`${base}/missing`), undefined)
  await t.rejects(storage.list(`${base}/shard`), { name: 'NotFoundError', message: /there is no file or folder '.*shard'/ })

  t.match(await storage.list(`${base}/shards/*.tar`), { kind: 'glob', base: `${base}/shards` })
  t.same(await names('shards/*.tar'), ['part-008.tar', 'part-009.tar', 'part-010.tar'])
  t.same(await names('shards/**/d*.tar'), ['Z/deep.tar'])
  t.same(await names('*/part-008.tar'), ['shards-old/part-008.tar', 'shards/part-008.tar'])
  t.same(await names('shards/part-{009..010}.tar'), ['part-009.tar', 'part-010.tar'])
  t.same(await names('{shards-old,empty.txt}'), ['empty.txt', 'shards-old/part-008.tar'], 'a folder that matches selects its files')
  t.same(await names('*(1).txt'), ['a b+c%20é#(1).txt'])
  t.same(await names('set[1].csv'), ['set[1].csv'], 'a name that exists is not a pattern')
  t.same(await names('set[12].csv'), ['set1.csv'])
  await t.rejects(names('shards/part-{009..011}.tar'), { name: 'NotFoundError', message: /do not exist: part-011.tar;/ })
  await t.rejects(names('shards/*.zip'), { name: 'NotFoundError', message: /no file matches/ })

  const fresh = create()
  t.teardown(() => fresh.close())
  const large = (await fresh.list(`${base}/large.bin`)).files[0]
  const rng = createRng(1)
  for (const longest of [100, 5000, 700_000]) {
    const ranges = Array.from({ length: 12 }, () => ({ offset: rng.int(LARGE.length - longest), length: rng.int(longest) }))
    const parts = await Promise.all(ranges.map(({ offset, length }) => fresh.read(large, offset, length)))
    t.ok(
      ranges.every(({ offset, length }, i) => LARGE.subarray(offset, offset + length).equals(parts[i]) && parts[i].byteOffset === 0),
      `concurrent reads of up to ${longest} bytes are correct`
    )
  }
  t.equal((await fresh.read(large, large.size, 0)).length, 0)
  await t.rejects(fresh.read(large, large.size - 1, 2), { name: 'MalformedError', message: /large.bin: is truncated/ })
  await t.rejects(fresh.read(large, -1, 2), { name: 'MalformedError' })
  await t.rejects(fresh.read(large, 0, 2, { signal: AbortSignal.abort() }), { name: 'AbortedError' })
  t.ok(LARGE.equals(readFileSync(await fresh.localPath(large))), 'localPath gives a file with the same content')

  await write('changing.txt', 'before')
  const [before] = (await storage.list(`${base}/changing.txt`)).files
  await write('changing.txt', 'afterwards')
  await t.rejects(storage.read(before, 1, 3), { name: 'MalformedError', message: /changing.txt: has changed since it was listed/ })
  const [after] = (await storage.list(`${base}/changing.txt`)).files
  t.equal(text(await storage.read(after, 0, after.size)), 'afterwards')
}
