// runs long
import { once } from 'node:events'
import { get } from 'node:http'
import t from 'tap'
import { createActorToken } from '../../web/index.ts'
import { callRoutes } from '../../web/routes/calls.ts'
import { commandRoutes } from '../../web/routes/commands.ts'
import { folderRoutes } from '../../web/routes/folders.ts'
import { historyRoutes } from '../../web/routes/history.ts'
import { nodeRoutes } from '../../web/routes/node.ts'
import { call } from './client.ts'
import { serveWithTokens } from './people.ts'

const JOB = '/v1/jobs/job-1'
const READ = [
  ...['server', 'ping', 'status', 'links', 'resources', 'values', 'jobs', 'retention', 'actors', 'deployments', 'processes', 'policy'].map(
    name => `GET /v1/${name}`
  ),
  ...['', '/events', '/summary', '/series', '/logs', '/output', '/files', '/files/x'].map(rest => `GET ${JOB}${rest}`),
  'GET /v1/actors/x/log',
  'GET /metrics',
  'POST /v1/session'
]
const SUBMIT = ['POST /v1/jobs', 'POST /v1/submissions', 'POST /v1/links']
const OWN = ['stop', 'stacks', 'spread', 'pin', 'unpin', 'fetched', 'remove'].map(action => `POST ${JOB}/${action}`)
const CALLS = ['', '/v1'].flatMap(prefix => [`POST ${prefix}/actors/x/x/x`, `GET ${prefix}/actors/x/x/events/x`])

/** Returns a request for each route that the server has, so that a new route is tested without being listed here. */
function allRequests(): string[] {
  const unused = undefined as never
  const apps = [nodeRoutes(), callRoutes(), folderRoutes(unused), commandRoutes(unused), historyRoutes(unused, unused)]
  const filled = (path: string) => path.replace(/\{[^}]*\}/g, '').replace(/:\w+/g, name => (name === ':job' ? 'job-1' : 'x'))
  const routes = apps.flatMap(app => app.routes.map(({ method, path }) => `${method} /v1${filled(path)}`))
  return [...new Set([...routes, ...CALLS, 'GET /v1/server', 'GET /metrics', 'POST /v1/session'])]
}

for (const proxied of [false, true]) {
  const where = proxied ? 'mesh ui' : "a node's own server"

  t.test(`each route of ${where} answers exactly the tokens that may use it`, async t => {
    const metricsToken = 'm'.repeat(16)
    const { server, person, tokens } = await serveWithTokens(t, { proxied, metricsToken })
    const requests = allRequests()
    t.same(
      [...READ, ...SUBMIT, ...OWN].filter(request => !requests.includes(request)),
      [],
      'the expected routes exist'
    )
    const revoked = person('dave', 'admin')
    tokens.revoke(revoked.id)
    const admin = person('carol', 'admin').token
    const callers: [string, string, string[]][] = [
      ['no token', '', []],
      ['a wrong secret with a valid id', `${admin.slice(0, -4)}----`, []],
      ['a revoked admin', revoked.token, []],
      ['the metrics token', metricsToken, ['GET /metrics']],
      ['a token for actors', createActorToken(server.token, { actors: ['x'] }), [...CALLS, 'GET /v1/server']],
      ["read, with the name of the job's owner", person('alice', 'read').token, READ],
      ['submit, by another person', person('bob', 'submit').token, [...READ, ...SUBMIT]],
      ["submit, by the job's owner", person('alice', 'submit').token, [...READ, ...SUBMIT, ...OWN]],
      ['admin', admin, requests],
      ["the server's own token", server.token, requests]
    ]
    for (const [who, token, expected] of callers) {
      const answered: string[] = []
      for (const request of requests) {
        const [method, path] = request.split(' ') as [string, string]
        const { status } = await call({ url: server.url, token }, path, { method, body: method === 'POST' ? {} : undefined })
        if (status !== 401 && status !== 403) answered.push(request)
      }
      t.same(answered.sort(), expected.toSorted(), who)
    }
  })

  t.test(`${where} tells the node who calls, and logs what admins do`, async t => {
    const { person, logged, submissions, server } = await serveWithTokens(t, { proxied })
    const [alice, carol] = [person('alice', 'submit'), person('carol', 'admin')]
    const posing = { 'gradmesh-caller': encodeURIComponent('{"name":"carol","role":"admin"}') }
    await call(alice, '/v1/jobs', { body: {}, headers: posing })
    t.same(submissions[0].caller, { name: 'alice', role: 'submit', token: alice.id })
    await call(alice, `${JOB}/stop`, { body: {} })
    await call(alice, '/v1/policy', { body: {} })
    await call(carol, '/v1/status')
    t.same(logged, [])
    const { id, token } = (await call(carol, '/v1/tokens', { body: { name: 'erin', role: 'read' } })).json
    await call(server, '/v1/tokens/nobody/revoke', { body: {} })
    t.match(logged, [
      { user: 'carol', token: carol.id, action: 'POST /v1/tokens', detail: `the read token ${id} of erin`, status: 200 },
      { user: undefined, action: 'POST /v1/tokens/nobody/revoke', status: 404 }
    ])
    t.notOk(JSON.stringify([logged, (await call(carol, '/v1/tokens')).json]).includes(token))
  })
}

t.test('a refusal names the role or the owner', async t => {
  const { person } = await serveWithTokens(t)
  const bob = person('bob', 'submit')
  t.match(
    (await call(bob, '/v1/invite', { body: {} })).json.error.message,
    /needs the role admin, but the token of bob has the role submit/
  )
  t.match((await call(bob, `${JOB}/stop`, { body: {} })).json.error.message, /job job-1 belongs to alice/)
  t.match((await call(bob, '/v1/server')).json, { user: 'bob', role: 'submit' })
})

t.test("another person's download does not decide how long a job is kept", async t => {
  const { person, node } = await serveWithTokens(t)
  const purposes: unknown[] = []
  const file = node.file.bind(node)
  Object.assign(node, {
    file(job: string, name: string, options: { purpose: string }) {
      purposes.push(options.purpose)
      return file(job, name)
    }
  })
  for (const name of ['bob', 'alice'])
    for (const query of ['', '?purpose=actor']) await call(person(name, 'submit'), `${JOB}/files/model.onnx${query}`)
  t.same(purposes, ['temporary', 'temporary', 'keep', 'actor'])
})

t.test("a revocation ends the token's cookie and its open streams", async t => {
  const { person, tokens } = await serveWithTokens(t, { events: [] })
  const bob = person('bob', 'read')
  const [cookie] = (await call(bob, '/v1/session', { body: {} })).headers['set-cookie']
  const withCookie = async (path: string) =>
    (await call(bob, path, { headers: { authorization: '', cookie: cookie.split(';')[0] } })).status
  t.same([await withCookie(`${JOB}/files/model.onnx`), await withCookie('/v1/jobs')], [200, 401])
  const [stream] = await once(
    get(`${bob.url}${JOB}/events`, { headers: { authorization: `Bearer ${bob.token}` }, agent: false }),
    'response'
  )
  tokens.revoke('bob')
  await t.rejects(once(stream.resume(), 'end'), { code: 'ECONNRESET' })
  t.equal(await withCookie(`${JOB}/files/model.onnx`), 401)
})

t.test('the log names the variables that an admin sets, and not their values', async t => {
  const { server, logged } = await serveWithTokens(t)
  await call(server, '/v1/policy', { body: { memory: 512, env: [{ name: 'counter', variable: 'KEY', value: 'hidden', secret: true }] } })
  t.equal(logged[0].detail, '{"memory":512,"env":["counter:KEY"]}')
})
