import { readdirSync, utimesSync } from 'node:fs'
import type { FileHandle } from 'node:fs/promises'
import { join } from 'node:path'
import t from 'tap'
import { openCached } from '../../datasets/storage/cache.ts'

const DAY = 24 * 60 * 60 * 1000

const entry = (size = 1) => ({
  size,
  async *content() {
    yield Uint8Array.of(7)
  },
  read: async (file: FileHandle) => (await file.stat()).size
})

t.test('creating a cache file deletes expired files and files left by dead processes', async t => {
  const folder = t.testdir({ old: '', recent: '', 'new.1234.part': '', 'other.1234.part': '' })
  utimesSync(join(folder, 'old'), new Date(0), new Date(0))
  utimesSync(join(folder, 'recent'), new Date(Date.now() - 20 * DAY), new Date(Date.now() - 20 * DAY))
  t.equal(await openCached(join(folder, 'new'), entry()), 1)
  const left = process.platform === 'linux' ? [] : ['new.1234.part']
  t.strictSame(readdirSync(folder).sort(), ['new', ...left, 'other.1234.part', 'recent'])
})

t.test('a full disk is reported with a fix, after idle files have been deleted', async t => {
  const folder = t.testdir({ idle: '', used: '' })
  const threeDaysAgo = new Date(Date.now() - 3 * DAY)
  utimesSync(join(folder, 'idle'), threeDaysAgo, threeDaysAgo)
  await t.rejects(openCached(join(folder, 'new'), entry(2 ** 70)), {
    name: 'TooLargeError',
    message: /need \d+\.0 GiB, but .* has only [\d.]+ GiB available: free disk space, start the node with --state-dir on a larger disk/
  })
  t.strictSame(readdirSync(folder), ['used'])
})
