// Starts a real S3 server, and a proxy that adds latency in front of it:
//
//   const minio = await startMinio(findMinio().path)
//   t.teardown(() => minio.close())
//   await minio.put('data/train.parquet', bytes)     // The bucket is created if necessary.
//   const slow = await startDelayingProxy(minio.port, 20)
//   const env = { ...minio.env, AWS_ENDPOINT_URL: slow.url }
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { mkdtempSync, rmSync } from 'node:fs'
import { type AddressInfo, connect, createServer, type Socket } from 'node:net'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import { CreateBucketCommand, PutObjectCommand, S3Client } from '@aws-sdk/client-s3'

const START_TIMEOUT_MS = 120_000
const credentials = { accessKeyId: 'gradmesh-test', secretAccessKey: 'secret-of-the-test' }

export interface Minio {
  port: number
  url: string
  /** The environment of a client. It keeps the SDK from reading the user's configuration and from asking a metadata service. */
  env: Record<string, string>
  client: S3Client
  /** Stores an object at `bucket/key`. */
  put(path: string, content: Uint8Array | string): Promise<void>
  close(): Promise<void>
}

/** @param region - the server's region; requests that are signed for another one are refused */
export async function startMinio(program: string, region = 'us-east-1'): Promise<Minio> {
  const folder = mkdtempSync(join(tmpdir(), 'gradmesh-minio-'))
  const port = await freePort()
  const url = `http://127.0.0.1:${port}`
  const child = spawn(program, ['server', '--quiet', '--address', `127.0.0.1:${port}`, join(folder, 'data')], {
    stdio: ['ignore', 'ignore', 'pipe'],
    env: {
      HOME: folder,
      PATH: process.env.PATH,
      MINIO_UPDATE: 'off',
      MINIO_BROWSER: 'off',
      MINIO_CALLHOME_ENABLE: 'off',
      MINIO_SITE_REGION: region,
      MINIO_ROOT_USER: credentials.accessKeyId,
      MINIO_ROOT_PASSWORD: credentials.secretAccessKey
    }
  })
  let errors = ''
  child.stderr.on('data', chunk => (errors += chunk))
  const exited = once(child, 'exit')
  const kill = () => child.kill('SIGKILL')
  process.once('exit', kill)
  const client = new S3Client({ endpoint: url, region, credentials, forcePathStyle: true })
  const close = async () => {
    client.destroy()
    process.off('exit', kill)
    kill()
    await exited
    rmSync(folder, { recursive: true, force: true })
  }
  const isReady = () =>
    fetch(`${url}/minio/health/cluster`).then(
      response => response.ok,
      () => false
    )
  for (const deadline = Date.now() + START_TIMEOUT_MS; !(await isReady()); await sleep(100)) {
    if (child.exitCode === null && Date.now() < deadline) continue
    await close()
    throw new Error(`MinIO did not start: ${errors}`)
  }
  const buckets = new Map<string, Promise<unknown>>()
  return {
    port,
    url,
    client,
    close,
    env: {
      AWS_ENDPOINT_URL: url,
      AWS_ENDPOINT_URL_S3: '',
      AWS_REGION: region,
      AWS_PROFILE: '',
      AWS_ACCESS_KEY_ID: credentials.accessKeyId,
      AWS_SECRET_ACCESS_KEY: credentials.secretAccessKey,
      AWS_SESSION_TOKEN: '',
      AWS_CONFIG_FILE: join(folder, 'no-config'),
      AWS_SHARED_CREDENTIALS_FILE: join(folder, 'no-credentials'),
      AWS_CONTAINER_CREDENTIALS_RELATIVE_URI: '',
      AWS_CONTAINER_CREDENTIALS_FULL_URI: '',
      AWS_WEB_IDENTITY_TOKEN_FILE: '',
      AWS_EC2_METADATA_DISABLED: 'true'
    },
    async put(path, content) {
      const [bucket, ...key] = path.split('/')
      if (!buckets.has(bucket)) buckets.set(bucket, client.send(new CreateBucketCommand({ Bucket: bucket })))
      await buckets.get(bucket)
      await client.send(new PutObjectCommand({ Bucket: bucket, Key: key.join('/'), Body: content }))
    }
  }
}

export interface DelayingProxy {
  url: string
  /** The number of bytes that the server has sent so far. */
  received: number
  /** While this is true, the proxy resets every connection that sends data. */
  broken: boolean
  close(): Promise<void>
}

/** Forwards TCP connections to a port on the loopback interface, and adds `delayMs` to each round trip without limiting the bandwidth. */
export async function startDelayingProxy(port: number, delayMs: number): Promise<DelayingProxy> {
  const sockets = new Set<Socket>()
  const server = createServer({ noDelay: true }, client => {
    const upstream = connect({ port, host: '127.0.0.1', noDelay: true })
    client.on('data', chunk => (proxy.broken ? client.resetAndDestroy() : setTimeout(() => upstream.write(chunk), delayMs)))
    upstream.on('data', chunk => (proxy.received += chunk.length)).pipe(client)
    client.on('close', () => upstream.destroy())
    for (const socket of [client, upstream]) {
      sockets.add(socket)
      socket.on('error', () => client.destroy()).on('close', () => sockets.delete(socket))
    }
  })
  await once(server.listen(0, '127.0.0.1'), 'listening')
  const proxy: DelayingProxy = {
    url: `http://127.0.0.1:${(server.address() as AddressInfo).port}`,
    received: 0,
    broken: false,
    async close() {
      for (const socket of sockets) socket.destroy()
      await once(server.close(), 'close')
    }
  }
  return proxy
}

async function freePort(): Promise<number> {
  const server = createServer().listen(0, '127.0.0.1')
  await once(server, 'listening')
  const { port } = server.address() as AddressInfo
  await once(server.close(), 'close')
  return port
}
