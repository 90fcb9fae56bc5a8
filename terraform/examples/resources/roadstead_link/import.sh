terraform import roadstead_link.web demo/shop/web
