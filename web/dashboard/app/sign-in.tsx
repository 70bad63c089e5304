// Takes a token from a link or from a form. It replaces the saved token only once the server has accepted it.
import type { VNode } from 'preact'
import { useEffect, useState } from 'preact/hooks'
import { adoptToken } from './client.ts'
import { Notice } from './components.tsx'

interface Props {
  /** The token of the link that was opened. */
  offered: string | undefined
  /** Whether the saved token still works. */
  hasValidToken: boolean
  onSignedIn(): void
}

export function SignIn({ offered, hasValidToken, onSignedIn }: Props): VNode {
  const [token, setToken] = useState('')
  const [problem, setProblem] = useState<string>()
  const attempt = (candidate: string, subject: string): void => {
    adoptToken(candidate).then(onSignedIn, (error: Error) => setProblem(`${subject} was not accepted. ${error.message}`))
  }
  useEffect(() => {
    if (offered !== undefined) attempt(offered, "The link's token")
  }, [offered])
  const submit = (event: Event): void => {
    event.preventDefault()
    attempt(token.trim().replace(/^.*#token=/, ''), 'This token')
  }
  if (offered !== undefined && problem === undefined) return <main class="empty loading">Signing in…</main>
  return (
    <main>
      <form class="card sign-in" onSubmit={submit}>
        <img src="icon.svg" alt="" />
        <h1>Enter the access token</h1>
        {problem !== undefined && <Notice tone="bad">{problem}</Notice>}
        <p>
          Open the link that <code>mesh ui</code> or <code>mesh join --http</code> printed, or paste it here. The token changes when the
          server restarts.
        </p>
        <input
          type="password"
          aria-label="Token"
          placeholder="Token or link"
          required
          onInput={event => setToken(event.currentTarget.value)}
        />
        <button type="submit" class="primary">
          Continue
        </button>
        {hasValidToken && (
          <button type="button" onClick={onSignedIn}>
            Keep the saved token
          </button>
        )}
      </form>
    </main>
  )
}
