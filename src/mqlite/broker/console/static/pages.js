// All pages, in the order of the menu. A page without a `name` has no menu entry.

import { broker } from "./pages/broker.js";
import { failureGroup, failures } from "./pages/failures.js";
import { job } from "./pages/job.js";
import { jobs } from "./pages/jobs.js";
import { keys } from "./pages/keys.js";
import { limits } from "./pages/limits.js";
import { message } from "./pages/message.js";
import { overview } from "./pages/overview.js";
import { published } from "./pages/published.js";
import { queue } from "./pages/queue.js";
import { queues } from "./pages/queues.js";
import { schedule, schedules } from "./pages/schedules.js";
import { tasks } from "./pages/tasks.js";
import { topic, topics } from "./pages/topics.js";
import { workers } from "./pages/workers.js";

export const pages = [overview, queues, queue, message, jobs, job, failures, failureGroup, tasks, limits, workers, topics, topic, published, schedules, schedule, keys, broker];
