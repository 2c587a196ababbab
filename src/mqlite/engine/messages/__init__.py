"""Operations on messages: send, publish, receive, settle, renew, browse and redrive."""
