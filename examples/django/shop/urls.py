from django.urls import path

from . import views

urlpatterns = [
    path("customers/<int:customer_id>/orders/<int:number>", views.put_order),
    path("customers/<int:customer_id>/account", views.get_account),
]
