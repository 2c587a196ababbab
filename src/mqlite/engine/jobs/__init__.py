"""Operations on jobs: enqueue, query and cancel."""
