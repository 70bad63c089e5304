// Tests s3:// against MinIO.
import { readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { ListMultipartUploadsCommand, PutBucketPolicyCommand } from '@aws-sdk/client-s3'
import t, { type Test } from 'tap'
import { createStorage } from '../../../../datasets/storage/index.ts'
import { type RemoteOptions, RemoteStorage } from '../../../../datasets/storage/remote/storage.ts'
import { FILES, LARGE, noise, storageContract } from '../../../datasets/storage/contract.ts'
import { serve } from '../../../datasets/storage/servers.ts'
import { startDelayingProxy, startMinio } from '../../support/minio.ts'
import { findMinio } from '../../support/programs.ts'

const program = findMinio()

t.test('S3', { skip: program.skip }, async t => {
  const minio = await startMinio(program.path, 'eu-north-1')
  t.teardown(() => minio.close())
  Object.assign(process.env, minio.env)
  await Promise.all(Object.entries(FILES).map(([name, content]) => minio.put(`bucket/data/${name}`, content)))
  const remote = (t: Test, env: Record<string, string> = {}, options: RemoteOptions = {}) => {
    Object.assign(process.env, minio.env, env)
    const storage = new RemoteStorage(options)
    t.teardown(() => storage.close())
    return storage
  }
  const noKeys = { AWS_ACCESS_KEY_ID: '', AWS_SECRET_ACCESS_KEY: '' }

  await t.test('MinIO fulfills the storage contract', t =>
    storageContract(t, { base: 's3://bucket/data', create: createStorage, write: (name, text) => minio.put(`bucket/data/${name}`, text) })
  )

  await t.test('an object that is replaced by one of the same size is noticed', async t => {
    await minio.put('bucket/same', 'one')
    const storage = remote(t)
    const { files } = await storage.list('s3://bucket/same')
    await minio.put('bucket/same', 'two')
    await t.rejects(storage.read(files[0], 0, 3), { message: /has changed/ })
  })

  await t.test('a listing has several pages, and folder markers are not files', async t => {
    const names = Array.from({ length: 1010 }, (_, i) => `${i}`)
    for (let i = 0; i < names.length; i += 50) await Promise.all(names.slice(i, i + 50).map(name => minio.put(`many/full/${name}`, '')))
    await Promise.all(['none/', 'full_$folder$'].map(name => minio.put(`many/${name}`, '')))
    const { files, emptyFolders } = await remote(t).list('s3a://many')
    t.same([files.length, emptyFolders], [1010, ['none']])
  })

  await t.test('the region is learned from the server, and a host name uses path style', async t => {
    const env = { AWS_REGION: 'us-west-2', AWS_ENDPOINT_URL: `http://localhost:${minio.port}` }
    t.equal((await remote(t, env).list('s3://bucket/data/large.bin')).files[0].size, LARGE.length)
    t.equal((await remote(t, { AWS_REGION: '' }).list('s3://bucket/data/shards/')).files.length, 4)
  })

  await t.test('credentials come from a profile, and a public bucket needs none', async t => {
    const { AWS_ACCESS_KEY_ID: id, AWS_SECRET_ACCESS_KEY: secret } = minio.env
    const AWS_SHARED_CREDENTIALS_FILE = join(
      t.testdir({ keys: `[lab]\naws_access_key_id=${id}\naws_secret_access_key=${secret}\n` }),
      'keys'
    )
    const profile = (AWS_PROFILE: string) => remote(t, { ...noKeys, AWS_SHARED_CREDENTIALS_FILE, AWS_PROFILE })
    t.ok(await profile('lab').stat('s3://bucket/data/set1.csv'))
    await t.rejects(profile('lba').list('s3://bucket/data'), { message: /credentials of the profile 'lba'/ })
    await t.rejects(remote(t, noKeys).list('s3://bucket/data'), { name: 'InvalidParametersError', message: /no credentials were used/ })
    await t.rejects(remote(t, { AWS_SECRET_ACCESS_KEY: 'SECRET' }).list('s3://bucket/data'), { message: /^(?!.*SECRET)S3 refuses access/ })
    await t.rejects(remote(t).list('s3://bukcet/data'), { name: 'NotFoundError', message: /there is no bucket 'bukcet'/ })
    await Promise.all(['0', '1'].map(name => minio.put(`public/${name}.csv`, name)))
    const Statement = [{ Effect: 'Allow', Principal: '*', Action: 's3:GetObject', Resource: 'arn:aws:s3:::public/*' }]
    await minio.client.send(new PutBucketPolicyCommand({ Bucket: 'public', Policy: JSON.stringify({ Version: '2012-10-17', Statement }) }))
    for (const env of [noKeys, { AWS_SECRET_ACCESS_KEY: 'expired', AWS_NO_SIGN_REQUEST: '1' }]) {
      const storage = remote(t, env)
      const { files } = await storage.list('s3://public/{0..1}.csv')
      t.same([...(await storage.read(files[1], 0, 1))], [49], 'a range of names needs no permission to list')
    }
    delete process.env.AWS_NO_SIGN_REQUEST
  })

  await t.test('a read survives broken connections', async t => {
    const proxy = await startDelayingProxy(minio.port, 20)
    t.teardown(() => proxy.close())
    const storage = remote(t, { AWS_ENDPOINT_URL: proxy.url })
    const { files } = await storage.list('s3://bucket/data/large.bin')
    proxy.broken = true
    const reading = storage.read(files[0], 0, LARGE.length)
    await t.rejects(remote(t, { AWS_ENDPOINT_URL: proxy.url }, { attempts: 2 }).list('s3://bucket/data'), { name: 'UnreachableError' })
    proxy.broken = false
    t.ok(LARGE.equals(await reading))
  })

  await t.test('a large file is uploaded in parts', async t => {
    const content = noise(17 * 2 ** 20)
    const [source, copy] = ['source', 'copy'].map(name => join(t.testdirName, name))
    t.testdir()
    writeFileSync(source, content)
    const storage = remote(t)
    await storage.upload(source, 's3://bucket/out/large')
    const [file] = (await storage.list('s3://bucket/out')).files
    t.match(file.etag, /-2$/)
    await storage.download(file, copy)
    t.ok(content.equals(readFileSync(copy)))
    t.notOk((await minio.client.send(new ListMultipartUploadsCommand({ Bucket: 'bucket' }))).Uploads?.length)

    const refusing = await serve(t, ({ method }, response) =>
      method === 'POST'
        ? response.end('<InitiateMultipartUploadResult><UploadId>7</UploadId></InitiateMultipartUploadResult>')
        : response.writeHead(method === 'PUT' ? 403 : 204).end()
    )
    refusing.intercept = request => new Promise(resolve => request.resume().on('end', resolve))
    await t.rejects(remote(t, { AWS_ENDPOINT_URL: refusing.url }).upload(source, 's3://bucket/out/large'), { message: /refuses access/ })
    t.ok(
      refusing.requests.some(({ method }) => method === 'DELETE'),
      'the parts of a failed upload are removed'
    )
  })
})
