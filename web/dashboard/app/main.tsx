// The dashboard's frame: navigation, the theme, and the state of the connection.
import 'uplot/dist/uPlot.min.css'
import './style.css'
import { render, type VNode } from 'preact'
import { useEffect, useErrorBoundary, useState } from 'preact/hooks'
import type { JobStatus, NodeStatus, ServerInfo } from '../../api-types.ts'
import { ActorsPage } from './actors-page.tsx'
import { type Polled, usePoll } from './client.ts'
import { ComparePage } from './compare-page.tsx'
import { Empty, Loaded, Notice } from './components.tsx'
import { hostNames, jobName } from './format.ts'
import { JobPage } from './job-page.tsx'
import { JobsPage } from './jobs-page.tsx'
import { MeshPage } from './mesh-page.tsx'
import { link, type Route, useOfferedToken, useRoute } from './route.ts'
import { SignIn } from './sign-in.tsx'

const PAGES = { jobs: 'Jobs', compare: 'Compare', mesh: 'Mesh', actors: 'Actors' }
const RUN_PAGES = { jobs: 'Runs', compare: 'Compare' }
const THEME_KEY = 'gradmesh.theme'
const THEMES = ['system', 'light', 'dark']

/** Starts the app anew whenever it gets another token. */
function Root(): VNode {
  const [offered, forgetOffered] = useOfferedToken()
  const [signIns, setSignIns] = useState(0)
  const onSignedIn = (): void => {
    forgetOffered()
    setSignIns(n => n + 1)
  }
  return <App key={signIns} {...{ offered, onSignedIn }} />
}

function App({ offered, onSignedIn }: { offered: string | undefined; onSignedIn(): void }): VNode {
  const route = useRoute()
  const jobs = usePoll<JobStatus[]>('jobs', { everyMs: 1500 })
  // Another server may have taken the port while the connection was lost.
  const server = usePoll<ServerInfo>('server', { revision: jobs.error === undefined }).value
  const hasNode = server?.mode === 'node'
  const status = usePoll<NodeStatus>(hasNode ? 'status' : undefined, { everyMs: 2000 })
  const [page = 'jobs', id] = route.path
  const pages: Record<string, string> = hasNode ? PAGES : server === undefined ? {} : RUN_PAGES
  const job = jobs.value?.find(({ job }) => job === id)
  const title = [job === undefined ? pages[page] : jobName(job), 'gradmesh'].filter(Boolean).join(' · ')
  useEffect(() => {
    document.title = title
  }, [title])

  const isSignedIn = jobs.value !== undefined && jobs.error?.status !== 401
  if (offered !== undefined || jobs.error?.status === 401)
    return <SignIn key={offered} {...{ offered, onSignedIn }} hasValidToken={isSignedIn} />
  const [tone, connection] = jobs.error
    ? ['bad', 'Disconnected']
    : hasNode
      ? ['good', 'Live']
      : ['neutral', server ? 'Run folders' : 'Connecting']
  return (
    <>
      <header class="top">
        <a class="brand" href="#/">
          <img src="icon.svg" alt="" /> <span class="minor">gradmesh</span>
        </a>
        <nav class="tabs" aria-label="Pages">
          {Object.entries(pages).map(([name, text]) => (
            <a key={name} href={link([name])} aria-current={name === page ? 'page' : undefined}>
              {text}
            </a>
          ))}
        </nav>
        <span class={`connection end ${tone}`} title={server && `gradmesh ${server.version}`}>
          <span class="minor">{connection}</span>
        </span>
        <ThemeButton />
      </header>
      <main class={jobs.error ? 'stale' : undefined}>
        {jobs.error?.disconnected && jobs.value !== undefined && (
          <Notice tone="bad">The connection is lost, so this is the last known state. Reconnecting… ({jobs.error.message})</Notice>
        )}
        <Loaded from={{ value: server && jobs.value, error: jobs.error }}>
          {jobs => <Page key={`${page}/${id}`} {...{ route, jobs, status, hasNode, server }} />}
        </Loaded>
      </main>
    </>
  )
}

interface PageProps {
  route: Route
  jobs: JobStatus[]
  status: Polled<NodeStatus>
  hasNode: boolean
  server: ServerInfo | undefined
}

function Page({ route, jobs, status, hasNode, server }: PageProps): VNode {
  const [failure] = useErrorBoundary(error => console.error(error))
  const { path, query } = route
  const [page = 'jobs', id, tab] = path
  const hostName = hostNames(status.value?.members ?? [])
  if (failure) return <Empty title="This page cannot be shown">{String(failure)}</Empty>
  if (page === 'jobs' && id === undefined) return <JobsPage {...{ jobs, query, hasNode }} />
  if (page === 'compare') return <ComparePage {...{ jobs, query }} />
  if (page === 'mesh' && hasNode) return <Loaded from={status}>{status => <MeshPage {...{ status, jobs, query, hostName }} />}</Loaded>
  if (page === 'actors' && hasNode) return <ActorsPage {...{ query, hostName }} />
  const job = page === 'jobs' ? (jobs.find(({ job }) => job === id) ?? jobs.findLast(({ spec }) => spec.name === id)) : undefined
  if (job !== undefined) return <JobPage {...{ job, jobs, tab, query, hasNode, hostName }} mayStop={mayStop(server, job)} />
  return (
    <Empty title={page === 'jobs' ? `There is no job named ${id}` : 'There is no such page'}>
      <a href="#/">Show all jobs</a>
    </Empty>
  )
}

/** The server's own token has no role, and may do everything. */
function mayStop(server: ServerInfo | undefined, { owner }: JobStatus): boolean {
  if (server?.mode !== 'node') return false
  const { role = 'admin', user } = server
  return role === 'admin' || (role === 'submit' && user === owner)
}

function savedTheme(): string {
  return localStorage.getItem(THEME_KEY) ?? 'system'
}

function applyTheme(): void {
  document.documentElement.dataset.theme = savedTheme()
  // The charts are drawn on canvases, which do not follow the style sheet.
  dispatchEvent(new Event('themechange'))
}

function ThemeButton(): VNode {
  const [theme, setTheme] = useState(savedTheme)
  const next = THEMES[(THEMES.indexOf(theme) + 1) % THEMES.length]
  const label = `The theme is ${theme}. Switch to ${next}.`
  const change = (): void => {
    localStorage.setItem(THEME_KEY, next)
    setTheme(next)
    applyTheme()
  }
  return (
    <button type="button" class="icon" aria-label={label} title={label} onClick={change}>
      <svg viewBox="0 0 16 16" aria-hidden="true">
        <circle cx="8" cy="8" r="6" fill={theme === 'dark' ? 'currentColor' : 'none'} />
        {theme === 'system' && <path d="M8 2a6 6 0 0 1 0 12z" fill="currentColor" />}
      </svg>
    </button>
  )
}

applyTheme()
matchMedia('(prefers-color-scheme: dark)').addEventListener('change', applyTheme)
render(<Root />, document.body)
