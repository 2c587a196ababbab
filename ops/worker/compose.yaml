# PostgreSQL, the migrations and two workers. Copy this file and the Dockerfile into your project;
# see docs/deployment.md.
name: shop

x-application: &application
  build: .
  environment:
    DATABASE_URL: postgresql+asyncpg://shop:${POSTGRES_PASSWORD:?set POSTGRES_PASSWORD}@db/shop
  read_only: true
  tmpfs: ["/tmp"]
  cap_drop: ["ALL"]
  security_opt: ["no-new-privileges:true"]

services:
  db:
    image: postgres:17
    environment:
      POSTGRES_USER: shop
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?set POSTGRES_PASSWORD}
    volumes: ["data:/var/lib/postgresql/data"]
    restart: unless-stopped
    healthcheck:
      # Over TCP, because a server that is still being set up listens only on its socket.
      test: ["CMD", "pg_isready", "--host", "127.0.0.1", "--username", "shop"]
      interval: 5s
      retries: 12

  migrate:
    <<: *application
    command: ["sh", "-c", "alembic upgrade head && mqlite migrate --app shop.tasks:app"]
    depends_on:
      db: {condition: service_healthy}

  worker:
    <<: *application
    command: ["mqlite", "worker", "shop.tasks:app", "--log-format", "json", "--drain-timeout", "30s", "--max-memory-per-child", "350MB"]
    mem_limit: 1g
    depends_on:
      migrate: {condition: service_completed_successfully}
    deploy:
      replicas: 2
    restart: unless-stopped
    # More than --drain-timeout and the 10 s that stop hooks may take.
    stop_grace_period: 60s
    healthcheck:
      test: ["CMD", "mqlite", "health", "--app", "shop.tasks:app"]
      interval: 30s
      timeout: 20s
      start_period: 60s
    logging:
      options: {max-size: 10m, max-file: "5"}

volumes:
  data:
