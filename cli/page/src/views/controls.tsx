// What can be done to a job. The masters decide; buttons that would surely be refused are left out.

import type { JSX } from "preact";
import { Action } from "../parts/action";
import type { Job } from "../types";
import { isOver } from "../words";

function Scale({ job }: { job: Job }): JSX.Element {
  const { service, groups } = job.spec;
  const [least, most] = service
    ? [service.min_replicas, service.max_replicas]
    : [groups[0]?.min_workers, groups[0]?.max_workers];
  const question = service
    ? "How many replicas?"
    : "How many workers? A job that runs is stopped, and goes on from its checkpoint.";
  return (
    <Action name="Scale" path={`jobs/${job.id}/scale`} question={question}>
      <div class="fields">
        {groups.length > 1 && !service && (
          <label>
            Group
            <select name="group">
              {groups.map(({ name }) => (
                <option key={name} value={name}>
                  {name}
                </option>
              ))}
            </select>
          </label>
        )}
        <label>
          At least <input name="least" type="number" min={service ? 0 : 1} required defaultValue={least} />
        </label>
        <label>
          At most <input name="most" type="number" min={service ? 0 : 1} required defaultValue={most} />
        </label>
      </div>
    </Action>
  );
}

export function Controls({ job }: { job: Job }): JSX.Element | null {
  const [path, isHeld] = [`jobs/${job.id}`, job.reason.startsWith("JobHeld")];
  if (isOver(job.state)) return null;
  return (
    <>
      {isHeld && <Action name="Release" path={`${path}/release`} question={`Job ${job.id} may start again.`} />}
      {!isHeld && job.state === "pending" && (
        <Action name="Hold" path={`${path}/hold`} question={`Job ${job.id} does not start until it is released.`} />
      )}
      {job.current_attempt && (
        <Action
          name="Requeue"
          path={`${path}/requeue`}
          question={`Job ${job.id} is stopped, and waits again. What it has not saved is lost.`}
        />
      )}
      {!job.elements && <Scale job={job} />}
      <Action name="Cancel job" path={`${path}/cancel`} question={`Job ${job.id} ends for good.`} />
    </>
  );
}
