export * from '../library/job-spec.ts'
