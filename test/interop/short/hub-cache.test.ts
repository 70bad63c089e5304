// starts processes
import { execFileSync } from 'node:child_process'
import { readFileSync, rmSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { hubVariables, writePlaces } from '../../../files/sharing/placement.ts'
import { findPython } from '../support/programs.ts'

const { path: python, skip } = findPython('huggingface_hub.utils._shared_blobs')

/** What huggingface_hub does once it has downloaded a Xet file. */
const DOWNLOAD = `
import os
from pathlib import Path
from huggingface_hub.utils._shared_blobs import publish_blob_to_shared_store

cache = os.environ["HF_HUB_CACHE"]
blob = Path(cache, "models--lab--own/blobs/new")
blob.write_text("weights")
publish_blob_to_shared_store(blob_path=str(blob), xet_hash="a" * 64, cache_dir=cache, expected_size=7)
print(blob.read_text(), end="")
`

t.test("a job's download for a model in the node's own cache is readable, also after the job", { skip }, async t => {
  const root = t.testdir({ hub: { 'models--lab--own': { blobs: {} } }, shared: {} })
  const job = join(root, 'job')
  process.env['HF_HUB_CACHE'] = join(root, 'hub')
  await writePlaces(job, [{ path: `/hub/models--lab--shared/snapshots/${'b'.repeat(40)}`, local: join(root, 'shared') }])
  t.equal(execFileSync(python, ['-c', DOWNLOAD], { env: { ...process.env, ...hubVariables(job) }, encoding: 'utf8' }), 'weights')
  rmSync(job, { recursive: true })
  t.equal(readFileSync(join(root, 'hub/models--lab--own/blobs/new'), 'utf8'), 'weights')
})
